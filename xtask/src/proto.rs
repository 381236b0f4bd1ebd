//! `cargo xtask proto`: regenerates the Rust code of the messages after a change to the `.proto` files.
//!
//! The generated code is checked in, because otherwise every build would first have to compile the protobuf
//! compiler. The xtask commands are built without that compiler too, and only the tests depend on it. A test
//! therefore writes the code on request, and compares it with the checked-in file.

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

    /// The `.proto` files, in the order in which their messages appear in the generated code.
    const FILES: [&str; 14] = [
        "common", "backup", "shard", "crossdir", "registry", "block", "log", "storage", "peer", "login",
        "cache", "history", "doubt", "journal",
    ];

    /// `eggs-proto` has gRPC only with this feature.
    const RPC: &str = "#[cfg(feature = \"rpc\")]";

    /// Returns the code generated from the `.proto` files.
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
            // Box these fields, because many messages contain policies but few set these fields.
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
    fn generated_code_matches_the_proto_files() {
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
