//! `cargo xtask proto`: writes the Rust code of the messages again, after a change of the `.proto` files.
//!
//! The code is in the repository, because a build that made it would first have to compile the compiler of
//! these files. The commands here are built without that compiler too: only the tests have it. So a test
//! writes the code when it is told to, and compares it.

use anyhow::Result;

use crate::steps::{cargo, run};

/// The test writes the code if this variable is set.
const WRITE: &str = "EGGS_WRITE_PROTO";

pub fn write() -> Result<()> {
    let mut test = cargo(&["test", "--locked", "--package", "xtask", "proto::"]);
    test.env(WRITE, "1");
    run(test)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::root;

    const CODE: &str = "proto/src/generated/eggs.v1.rs";

    /// In the order of their messages in the code.
    const FILES: [&str; 13] = [
        "common", "backup", "shard", "crossdir", "registry", "block", "log", "storage", "peer", "login",
        "cache", "history", "doubt",
    ];

    /// `eggs-proto` has gRPC only with this feature.
    const RPC: &str = "#[cfg(feature = \"rpc\")]";

    /// What the `.proto` files give.
    fn compiled() -> String {
        let folder = root().join("proto/proto");
        let there = std::fs::read_dir(folder.join("eggs/v1")).unwrap().count();
        assert_eq!(there, FILES.len(), "FILES names all .proto files");
        let files = FILES.map(|name| folder.join(format!("eggs/v1/{name}.proto")));
        let descriptors = protox::compile(files, [&folder]).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        tonic_prost_build::configure()
            .client_mod_attribute(".", RPC)
            .server_mod_attribute(".", RPC)
            .codec_path("crate::codec::MessageCodec")
            .bytes(".")
            // Policies are in many messages, and these are in few.
            .boxed(".eggs.v1.Retention.defaults")
            .boxed(".eggs.v1.SpanCounts.root_policies")
            .out_dir(&scratch)
            .compile_fds(descriptors)
            .unwrap();
        derive_eq_and_hash(&std::fs::read_to_string(scratch.path().join("eggs.v1.rs")).unwrap())
    }

    /// Derives `Eq` and `Hash` for every message and oneof.
    ///
    /// prost omits both once a message contains a list of messages, so a new field would break programs that
    /// rely on them. Floats and maps cannot have these traits, so the protocol must not use such fields.
    fn derive_eq_and_hash(code: &str) -> String {
        code.replace("PartialEq, ::prost::", "PartialEq, Eq, Hash, ::prost::")
    }

    #[test]
    fn the_code_of_the_messages_is_what_their_files_give() {
        let path = root().join(CODE);
        let now = compiled();
        if std::env::var_os(WRITE).is_some() {
            std::fs::write(&path, &now).unwrap();
        }
        let written = std::fs::read_to_string(&path).unwrap();
        let differs = written.lines().zip(now.lines()).find(|(written, now)| written != now);
        assert!(written == now, "{differs:?}: cargo xtask proto writes {CODE}");
    }
}
