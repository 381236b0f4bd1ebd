//! Runs the examples of a page of the manual as a reader would: in order, in one shell, on a new cluster.
//!
//! The shell has a home of its own. The only change to a command is that the manual's ports become reserved
//! ones.

mod page;

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

pub use page::{Example, examples};

use crate::{DISK_BYTES, TOO_LONG, binary, reserve_port, run, scratch};

/// Begins every script. However that ends, it leaves no job, mount or cluster behind.
const PROLOGUE: &str = r#"set -o pipefail
clean_up() {
    kill $(jobs -p)
    while read -r _ place _; do
        [[ $place != "$HOME"/* ]] || umount --lazy "$place"
    done <<<"$(</proc/self/mounts)"
    eggsctl down --data ~/.local/share/eggsfs
    wait
}
trap 'clean_up &>/dev/null' EXIT
"#;

/// A reader of the manual, with an empty home.
#[derive(Debug)]
pub struct Reader {
    directory: tempfile::TempDir,
    shell: Command,
    /// Each port of the manual, as in `:5000`, and the one that takes its place.
    ports: [(&'static str, String); 3],
}

impl Default for Reader {
    fn default() -> Reader {
        let directory = scratch();
        let home = directory.path().join("home");
        let programs = directory.path().join("bin");
        let temporary = home.join("tmp");
        for made in [&programs, &temporary] {
            fs::create_dir_all(made).expect("a directory");
        }
        std::os::unix::fs::symlink(binary("eggsctl"), programs.join("eggsctl")).expect("a link");
        let system = std::env::var("PATH").expect("PATH");
        let registry = reserve_port();
        let cache = reserve_port();
        let s3 = reserve_port();

        // `timeout` sends TERM to the shell and its commands, so that a script that hangs cleans up, too.
        let mut shell = Command::new("timeout");
        shell.arg((5 * TOO_LONG).as_secs().to_string()).arg("bash");
        shell.current_dir(&home).env_clear();
        shell.env("HOME", &home).env("TMPDIR", temporary).env("TZ", "UTC");
        shell.env("PATH", format!("{}:{system}", programs.display()));
        shell.env(DISK_BYTES.0, DISK_BYTES.1);
        // These variables default to fixed ports and, for the root user, to system directories.
        shell.env("EGGS_LISTEN", registry.to_string()).env("EGGS_SHUCKLE", registry.to_string());
        shell.env("EGGS_CACHE_LISTEN", cache.to_string());
        shell.env("EGGS_CACHE_DIR", home.join(".cache/eggsfs"));
        shell.env("EGGS_MOUNT_LOG", home.join("mount.log"));
        shell.env("AWS_ENDPOINT_URL", format!("http://{s3}")).env("AWS_EC2_METADATA_DISABLED", "true");

        let ports = [(":5000", registry), (":5006", cache), (":9000", s3)];
        let ports = ports.map(|(usual, address)| (usual, format!(":{}", address.port())));
        Reader { directory, shell, ports }
    }
}

impl Reader {
    /// Sets a variable that the page asks its reader for.
    pub fn set(&mut self, name: &str, value: impl AsRef<OsStr>) {
        self.shell.env(name, value);
    }

    /// Runs the examples of `page`, a path in the checkout. It starts a cluster first, unless the page does.
    ///
    /// # Panics
    /// When the page has no example, or one does not end or print as the page says.
    pub fn follow(mut self, page: impl AsRef<Path>) {
        let examples = examples(&page);
        assert!(!examples.is_empty(), "{} has no example", page.as_ref().display());
        let script = self.directory.path().join("script");
        fs::write(&script, self.script(&examples)).expect("a script");
        let shell = run(self.shell.arg(script).arg(self.directory.path()), b"", 7 * TOO_LONG);
        for (index, example) in examples.iter().enumerate() {
            let read = |kind| fs::read(self.directory.path().join(format!("{index}.{kind}")));
            let Ok(output) = read("output") else {
                panic!("{example}\nwas not reached: {}", shell.stderr);
            };
            let code = read("code").ok().and_then(|code| String::from_utf8_lossy(&code).trim().parse().ok());
            example.check(code, &String::from_utf8_lossy(&output));
        }
    }

    /// The script leaves the output and the exit code of each example in the directory `$1`.
    fn script(&self, examples: &[Example]) -> String {
        let mut script = PROLOGUE.to_owned();
        if !examples[0].command.starts_with("eggsctl up ") {
            script.push_str("eggsctl up -d || exit\n");
        }
        for (index, example) in examples.iter().enumerate() {
            let command = self.with_own_ports(&example.command);
            let _ = writeln!(script, "{{ {command}\n}} &>\"$1/{index}.output\"");
            let _ = writeln!(script, "code=$?; echo $code >\"$1/{index}.code\"");
            let _ = writeln!(script, "[ $code = {} ] || exit", example.code());
        }
        script
    }

    /// Replaces in one pass, because a reserved port such as 50061 may begin like one of the manual.
    fn with_own_ports(&self, command: &str) -> String {
        let mut replaced = String::new();
        let mut rest = command;
        while let Some(colon) = rest.find(':') {
            replaced.push_str(&rest[..colon]);
            let port = self.ports.iter().find(|(usual, _)| rest[colon..].starts_with(usual));
            let (usual, own) = port.map_or((":", ":"), |(usual, own)| (*usual, own.as_str()));
            replaced.push_str(own);
            rest = &rest[colon + usual.len()..];
        }
        replaced + rest
    }
}
