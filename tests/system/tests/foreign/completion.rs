//! Tests of shell completion: which names are offered, and how quickly the shell gets them.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use eggs_tests::{Ctl, TOO_LONG, Up, binary, run, scratch};

/// Returns the completions that `eggsctl` prints. `words` has the command line and, optionally, the suffix
/// that the shell will replace.
fn completions(ctl: &Ctl, words: &[&str]) -> Vec<String> {
    let outcome = ctl.run(["complete", "--"].iter().chain(words)).ok();
    outcome.text().lines().map(str::to_owned).collect()
}

#[test]
fn names_in_the_cluster_are_completed() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.ok("mkdir -p /data/below /data/other /documents");
    for name in [&b"a b"[..], b"it's", b"$x", b"*", b"two\nlines", b"\xff"] {
        let path = [&b"/data/"[..], name].concat();
        ctl.with("put -", &[OsStr::from_bytes(&path)]).ok();
    }
    let all = ["only", "/data/$x", "/data/*", "/data/a b", "/data/below/", "/data/it's", "/data/other/"];
    assert_eq!(
        completions(&ctl, &["eggsctl ls /data/"]),
        all,
        "without what takes more than a line, or is no text"
    );
    assert_eq!(completions(&ctl, &["eggsctl ls /d"]), ["only", "/data/", "/documents/"]);
    assert_eq!(completions(&ctl, &["eggsctl ls '/data/a "]), ["only", "/data/a b"]);
    assert_eq!(completions(&ctl, &["eggsctl ls /nothing/"]), ["only"]);
    assert_eq!(completions(&ctl, &["eggsctl put file /da"]), ["files", "/data/"]);
    assert_eq!(completions(&ctl, &["eggsctl sync . eggs:/da"]), ["only", "eggs:/data/"]);
    assert_eq!(completions(&ctl, &["eggsctl sync . eggs:/da", "/da"]), ["only", "/data/"]);
    assert_eq!(completions(&ctl, &["eggsctl drain "]).len(), 2, "one host");
    assert_eq!(completions(&ctl, &["eggsctl disk forget "]).len(), 9, "eight disks");
    for line in ["eggsctl ls --he", "eggsctl l", "eggsctl put fi", "eggsctl man /d"] {
        let nothing = ctl.run(["complete", "--", line]).code(1);
        assert!(nothing.stdout.is_empty() && nothing.stderr.is_empty(), "{nothing:?}");
    }

    // Offer deleted names and directories that may contain more of them, but not files that were never
    // deleted or were only moved away.
    for name in ["gone", "gone", "moved", "there"] {
        ctl.ok(&format!("touch /documents/{name}"));
        if name == "gone" {
            ctl.ok("rm /documents/gone");
        }
    }
    ctl.ok("mkdir /documents/old /documents/new");
    ctl.ok("rmdir /documents/old");
    ctl.ok("mv /documents/moved /data/moved");
    let deleted = ["only", "/documents/gone", "/documents/old", "/documents/new/"];
    assert_eq!(completions(&ctl, &["eggsctl undelete /documents/"]), deleted);
    assert_eq!(completions(&ctl, &["eggsctl purge /documents/g"]), ["only", "/documents/gone"]);
    assert_eq!(completions(&ctl, &["eggsctl undelete /doc"]), ["only", "/documents/"]);
    assert_eq!(completions(&ctl, &["eggsctl undelete /x --to /documents/t"]), ["only", "/documents/there"]);

    // When there are more names than a shell can show, the shell must not mistake the common prefix of the
    // first names for the common prefix of all of them.
    let many = folder.path().join("many");
    fs::create_dir(&many).unwrap();
    for number in 0..1200 {
        fs::write(many.join(format!("file-{number:04}")), b"").unwrap();
    }
    ctl.ok("put -r many /many");
    let names = completions(&ctl, &["eggsctl ls /many/f"]);
    assert_eq!((names.len(), names.last().map(String::as_str)), (1002, Some("/many/f...")));
    up.stop();
}

/// Script that prints bash's completions for the last word of `$1`.
const BASH: &str = r#"
    source <(eggsctl completions bash)
    COMP_LINE=$1 COMP_POINT=${#1} COMP_WORDS=($1) COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
    _eggsctl eggsctl "${1##* }" "${COMP_WORDS[COMP_CWORD - 1]}" 2>/dev/null    # compopt works for a person only
    printf '%s\n' "${COMPREPLY[@]}""#;

/// Script that simulates pressing Tab in zsh after typing `$LINE`. All matches are inserted.
const ZSH: &str = r#"
    fpath=(~ $fpath)
    autoload -Uz compinit && compinit -u -D
    insert-all() compstate[insert]=all
    zle-line-init() {
        local typed=(${(z)LINE})
        BUFFER=$LINE CURSOR=$#LINE comppostfuncs=(insert-all)
        zle complete-word
        print -rl -- "${(@Q)${(z)BUFFER}[$#typed,-1]}" >~/answer
        exit
    }
    zle -N zle-line-init"#;

/// Returns a shell's completions for the last word of `line`. The completion script is installed where the
/// manual says.
fn completed(shell: &str, home: &Path, address: SocketAddr, line: &str) -> String {
    let mut path = OsString::from(binary("eggsctl").parent().expect("a folder"));
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_default());
    let in_home = |program: &str, words: &[&str]| {
        let mut command = Command::new(program);
        command.args(words).env("PATH", &path).env("EGGS_SHUCKLE", address.to_string());
        command.env("HOME", home).env("ZDOTDIR", home).env("XDG_CONFIG_HOME", home.join(".config"));
        run(command.env("LINE", line).env("TERM", "dumb"), b"", TOO_LONG).ok().text()
    };
    let install = |file: &str| {
        let file = home.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, in_home("eggsctl", &["completions", shell])).unwrap();
    };
    match shell {
        "bash" => in_home("bash", &["--norc", "-c", BASH, "bash", line]),
        "zsh" => {
            install("_eggsctl");
            fs::write(home.join(".zshrc"), ZSH).unwrap();
            // zsh only completes in a terminal.
            in_home("script", &["-qec", "zsh -i", "/dev/null"]);
            fs::read_to_string(home.join("answer")).unwrap()
        }
        "fish" => {
            install(".config/fish/completions/eggsctl.fish");
            let offered = in_home("fish", &["-c", "complete -C $argv[1]", line]);
            // A description may follow.
            offered.lines().flat_map(|line| line.split('\t').take(1).chain(["\n"])).collect()
        }
        _ => unreachable!("{shell}"),
    }
}

#[test]
fn shells_complete_paths_commands_and_options() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    up.ctl().ok("mkdir -p /data/below /data/other");
    up.ctl().run(["mkdir", "/data/other/a b"]).ok();
    for shell in ["bash", "zsh", "fish"] {
        for (line, expected) in [
            ("eggsctl ls /da", "/data/\n"),
            ("eggsctl ls /data/", "/data/below/\n/data/other/\n"),
            ("eggsctl ls /data/other/a", "/data/other/a b/\n"),
            ("eggsctl undel", "undelete\n"),
            ("eggsctl ls --recur", "--recursive\n"),
        ] {
            let home = folder.path().join(shell);
            assert_eq!(completed(shell, &home, up.address(), line), expected, "{shell}: {line}");
        }
    }
    up.stop();
}

#[test]
fn completion_returns_quickly_when_cluster_is_unreachable() {
    binary("eggsctl");
    // Use one port that listens but never replies, and one with no listener.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    // Completion waits for one second, rather than for the timeout of other commands.
    let usual = eggs_client::DEFAULT_TIMEOUT;
    for address in [silent.local_addr().unwrap(), eggs_tests::reserve_port()] {
        for line in ["eggsctl ls /da", "eggsctl drain "] {
            let started = Instant::now();
            assert_eq!(completions(&Ctl::new(address), &[line]), ["only"]);
            assert!(started.elapsed() < usual, "{line}: {:?}", started.elapsed());
        }
    }
}
