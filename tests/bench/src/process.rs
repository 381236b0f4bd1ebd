//! Programs that are measured: run until they are ready, and until they end.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// A program that is killed when it is dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

pub fn spawn(command: &mut Command) -> Result<Process> {
    command.spawn().map(Process).with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// Runs a program, and waits until it prints a line that begins with `word`. Returns when it did. A program that ends before, or takes
/// longer than `limit`, has failed.
pub fn start(command: &mut Command, word: &'static str, limit: Duration) -> Result<(Process, Instant)> {
    let mut child = spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
    let said = match watch(&mut child.0, word).recv_timeout(limit) {
        Ok(Ok(at)) => return Ok((child, at)),
        Ok(Err(said)) => said.trim().to_owned(),
        Err(_) => format!("not ready after {} s", limit.as_secs()),
    };
    bail!("{} did not start: {said}", command.get_program().display());
}

/// Waits until a program ends. One that takes longer than `limit` is killed.
pub fn wait(mut child: Process, limit: Duration) -> Result<ExitStatus> {
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        if let Some(status) = child.0.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    bail!("it did not end within {} s", limit.as_secs());
}

/// Reads what a program prints, to its end, so that it never waits for us. The answer is when it said `word`, or all it said when it
/// ended before.
fn watch(child: &mut Child, word: &'static str) -> mpsc::Receiver<Result<Instant, String>> {
    let (sender, receiver) = mpsc::channel();
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let errors = std::thread::spawn(move || {
        let lines = BufReader::new(stderr?).lines().map_while(Result::ok);
        // Only the end is of interest; the rest is logs.
        lines.fold(None, |_, line| Some(line))
    });
    std::thread::spawn(move || {
        let mut said = String::new();
        for line in stdout.into_iter().flat_map(|out| BufReader::new(out).lines().map_while(Result::ok)) {
            if line.starts_with(word) {
                sender.send(Ok(Instant::now())).ok();
            }
            said = line;
        }
        let last_error = errors.join().ok().flatten();
        sender.send(Err(last_error.unwrap_or(said))).ok();
    });
    receiver
}
