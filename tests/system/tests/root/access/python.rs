//! Tests of Python programs, which have gRPC but no EggsFS library: the example in
//! `docs/reference/json-and-http.md`, and a program written for 0.1.0.
//!
//! Needs `python3` with the `venv` module, `openssl`, and PyPI.

use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_tests::{OtherUser, Outcome, TOO_LONG, Up, checkout, run, scratch, write_private};

/// The installation command from the documentation, with fixed versions.
const INSTALL: &str = "openssl version && python3 -m venv venv && pip install --quiet --no-compile grpcio==1.86.1 grpcio-tools==1.86.0";

/// A folder with Python and the modules for gRPC.
struct Python {
    folder: PathBuf,
    /// The shell's `PATH`.
    path: String,
}

impl Python {
    fn new(folder: PathBuf) -> Python {
        std::fs::create_dir(&folder).expect("a folder");
        let system = std::env::var("PATH").expect("PATH");
        let path = format!("{}:{system}", folder.join("venv/bin").display());
        let python = Python { folder, path };
        drop(python.shell(INSTALL).code(0));
        let stubs = documented("grpc_tools.protoc").replace("../eggsfs", &checkout().display().to_string());
        let _ = python.shell(&stubs).code(0);
        python
    }

    /// Runs a shell command line in the folder.
    fn shell(&self, line: &str) -> Outcome {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(&self.folder).env("PATH", &self.path);
        run(&mut shell, b"", 10 * TOO_LONG)
    }
}

/// Returns the code block of `docs/reference/json-and-http.md` that contains `words`.
fn documented(words: &str) -> String {
    let page = std::fs::read_to_string(checkout().join("docs/reference/json-and-http.md"))
        .expect("docs/reference/json-and-http.md");
    let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(words));
    // The opening fence may be followed by a language name.
    let block = block.and_then(|block| block.split_once('\n'));
    block.unwrap_or_else(|| panic!("no block of docs/reference/json-and-http.md has '{words}'")).1.to_owned()
}

#[test]
fn python_clients_can_access_the_cluster() {
    let folder = scratch();
    let python = Python::new(folder.path().join("python"));
    one_of_0_1_0(&python, &folder.path().join("data"));
    // The program is a stranger to a cluster that another user runs.
    let user = OtherUser::new();
    one_with_a_login(&python, &user);
}

/// Runs the program written for 0.1.0. The same user runs the cluster, so the program needs no login.
fn one_of_0_1_0(python: &Python, data: &Path) {
    let up = Up::start(data);
    let program = checkout().join("tests/compat/0.1.0/client.py");
    let said = python.shell(&format!("PYTHONPATH=. python3 {} {}", program.display(), up.address()));
    assert_eq!(said.ok().text(), "greeting 5 True\nhello\n");
    assert_eq!(up.ctl().ok("cat /greeting").text(), "hello");
    up.stop();
}

fn one_with_a_login(python: &Python, user: &OtherUser) {
    let up = Up::start_by(user);
    let theirs = up.ctl().run_by(user);
    let address = up.address().to_string();
    write_private(&python.folder.join("photos.login"), &theirs.add_user("photos", "reader"));
    write_private(&python.folder.join("photos.py"), &documented("EGGS_LOGIN_FILE\"]"));
    let _ = python.shell(&documented("openssl s_client").replace("eggs1:5000", &address)).code(0);
    let photos = || python.shell("EGGS_LOGIN_FILE=photos.login python3 photos.py");
    let said = photos().ok().text();
    let is_store = |line: &str| line.ends_with(&format!(" {address} ok"));
    assert!(said.lines().count() == 3 && said.lines().all(is_store), "{said}");
    theirs.ok("user rm photos");
    photos().refused(&["this login is not valid"]);
    up.stop();
}
