//! Checks that Ctrl-C and SIGTERM end a command, whatever it is waiting for.

use std::fs;
use std::io::Read as _;
use std::process::{Child, Stdio};

use eggs_tests::{Ctl, TOO_LONG, Up, bytes, scratch, until};
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, kill_process};

/// Number of buffered bytes at which a pipe has no space for a command's next write.
const FULL_BYTES: u64 = 60_000;
/// Number of files whose names overflow both a pipe and the command's output buffer.
const FILES: usize = 1500;

/// A command whose output is not read unless the test reads it. Killed when dropped.
struct UndrainedCommand(Child);

impl UndrainedCommand {
    fn start(ctl: &Ctl, words: &str) -> UndrainedCommand {
        let mut command = ctl.command(words.split_whitespace());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        UndrainedCommand(command.spawn().unwrap())
    }

    /// Sends a signal, and returns the exit code.
    fn end(&mut self, signal: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
        until("the command ends", TOO_LONG, || self.0.try_wait().unwrap()).code()
    }
}

impl Drop for UndrainedCommand {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn signal_ends_a_command_blocked_on_output() {
    let folder = scratch();
    let tree = folder.path().join("tree");
    fs::create_dir(&tree).unwrap();
    for number in 0..FILES {
        fs::write(tree.join(format!("{number:0200}")), "").unwrap();
    }
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl().in_folder(folder.path());
    ctl.run_with(["put", "-", "/big"], &bytes(1 << 20, 1)).ok();
    ctl.ok("put -r tree /tree");
    // `find` writes in a thread of the runtime, and the others in the main thread.
    for words in ["cat /big", "get /big /dev/stdout", "ls /tree", "ls --json /tree", "find /tree"] {
        for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
            let mut command = UndrainedCommand::start(&ctl, words);
            let output = command.0.stdout.take().unwrap();
            until(&format!("the output of {words} fills the pipe"), TOO_LONG, || {
                (ioctl_fionread(&output).unwrap() >= FULL_BYTES).then_some(())
            });
            assert_eq!(command.end(signal), Some(code), "{words}");
        }
    }
    up.stop();
}

#[test]
fn signal_ends_a_command_waiting_at_a_prompt() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.run_with(["put", "-", "/f"], b"1").ok();
    let mut command = UndrainedCommand::start(&ctl, "rm -i /f");
    let expected = b"eggsctl: rm: remove /f? [y/N] ";
    let mut question = [0; 30];
    command.0.stderr.as_mut().unwrap().read_exact(&mut question).unwrap();
    assert_eq!(&question, expected, "{}", String::from_utf8_lossy(&question));
    assert_eq!(command.end(Signal::INT), Some(130));
    assert_eq!(ctl.names("/"), ["f"]);
    up.stop();
}
