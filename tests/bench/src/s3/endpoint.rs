//! The clients for one server. s5cmd does most of the work, but it can neither read ranges nor send the
//! individual requests of an upload.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::tiers::in_threads;

pub const BUCKET: &str = "bench";
pub const OTHER_BUCKET: &str = "copies";
pub const REGION: &str = "us-east-1";
/// Number of objects, or parts of an object, that are sent concurrently.
pub const CLIENTS: u32 = 16;
/// Part size for large objects, in MiB.
const PART_SIZE: &str = "--part-size=16";
const RANGE_BYTES: usize = 64 << 10;
const ANSWER_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub key_id: String,
    pub secret: String,
    /// Process ids of the server.
    pub processes: Vec<u32>,
}

impl Endpoint {
    /// Creates the endpoint of an EggsFS gateway. `key` is the output of `eggsctl s3 key add --json`.
    pub fn with_key(address: SocketAddr, key: &str) -> Result<Endpoint> {
        let key: serde_json::Value = serde_json::from_str(key)?;
        let text = |field: &'static str| key[field].as_str().map(str::to_owned).context(field);
        let key_id = text("access_key_id")?;
        let secret = text("secret_access_key")?;
        Ok(Endpoint { address, key_id, secret, processes: Vec::new() })
    }

    pub fn s5cmd(&self) -> Command {
        let mut command = program("s5cmd");
        command.args([format!("--endpoint-url=http://{}", self.address), format!("--numworkers={CLIENTS}")]);
        command.arg("--retry-count=0");
        command.envs([("AWS_ACCESS_KEY_ID", &self.key_id), ("AWS_SECRET_ACCESS_KEY", &self.secret)]);
        command
    }

    pub fn put(&self, directory: &Path, prefix: &str) -> Result<()> {
        self.copy([format!("{}/", directory.display()), format!("s3://{prefix}/")])
    }

    /// Uploads a file with a single request.
    pub fn put_object(&self, file: &Path, object: &str) -> Result<()> {
        output(self.curl(object).arg("--upload-file").arg(file)).map(drop)
    }

    pub fn get(&self, prefix: &str, directory: &Path) -> Result<()> {
        self.copy([format!("s3://{prefix}/*"), format!("{}/", directory.display())])
    }

    fn copy(&self, places: [String; 2]) -> Result<()> {
        output(
            self.s5cmd()
                .args(["--log=error", "cp", PART_SIZE, &format!("--concurrency={CLIENTS}")])
                .args(places),
        )
        .map(drop)
    }

    /// The path and query with which an object can be read without a key.
    pub fn presign(&self, object: &str) -> Result<String> {
        let url = output(self.s5cmd().args(["presign", &format!("s3://{object}")]))?;
        Ok(url.trim().trim_start_matches(&format!("http://{}", self.address)).to_owned())
    }

    /// Reads ranges of a presigned object for `time`, and compares them with `source`. Returns how many it
    /// has read.
    pub fn read_at_random(&self, target: &str, source: &File, time: Duration) -> Result<u64> {
        let began = Instant::now();
        let done = AtomicU64::new(0);
        let last = source.metadata()?.len() - RANGE_BYTES as u64;
        in_threads(0..CLIENTS, |client| {
            let stream = TcpStream::connect(self.address)?;
            stream.set_read_timeout(Some(ANSWER_MAX))?;
            let mut answers = BufReader::new(&stream);
            let mut random = ChaCha8Rng::seed_from_u64(client.into());
            let mut got = vec![0; RANGE_BYTES];
            let mut wanted = vec![0; RANGE_BYTES];
            while began.elapsed() < time {
                let first = random.random_range(0..=last);
                let host = self.address;
                let end = first + RANGE_BYTES as u64 - 1;
                let request =
                    format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nRange: bytes={first}-{end}\r\n\r\n");
                (&stream).write_all(request.as_bytes())?;
                let mut head = String::new();
                while answers.read_line(&mut head)? > "\r\n".len() {}
                ensure!(head.starts_with("HTTP/1.1 206"), "{head}");
                answers.read_exact(&mut got)?;
                source.read_exact_at(&mut wanted, first)?;
                ensure!(got == wanted, "wrong bytes at {first}");
                done.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        })?;
        Ok(done.into_inner())
    }

    /// Begins an upload, and sends a file as each of its parts. Returns the function that completes it.
    pub fn upload_parts(
        &self,
        object: &str,
        part: &Path,
        count: u64,
    ) -> Result<impl FnOnce() -> Result<()> + use<>> {
        let begun = output(self.curl(&format!("{object}?uploads=")).args(["--request", "POST"]))?;
        let id = begun.split_once("<UploadId>").and_then(|(_, rest)| rest.split_once('<'));
        let id = id.with_context(|| begun.clone())?.0;
        let mut parts = String::new();
        for number in 1..=count {
            let mut put = self.curl(&format!("{object}?partNumber={number}&uploadId={id}"));
            let tag = output(put.args(["--write-out", "%header{etag}", "--upload-file"]).arg(part))?;
            write!(parts, "<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>")?;
        }
        let list = part.with_extension("xml");
        std::fs::write(&list, format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"))?;
        let mut complete = self.curl(&format!("{object}?uploadId={id}"));
        complete.args([
            "--header",
            "Content-Type: application/xml",
            "--data-binary",
            &format!("@{}", list.display()),
        ]);
        Ok(move || output(&mut complete).map(drop))
    }

    /// Older versions of curl sign the query as it is, so it must be in order, with `=` after each name.
    fn curl(&self, target: &str) -> Command {
        let mut command = program("curl");
        command.args(["--disable", "--silent", "--show-error", "--fail-with-body"]);
        command.args(["--aws-sigv4", &format!("aws:amz:{REGION}:s3")]);
        command.args(["--user", &format!("{}:{}", self.key_id, self.secret)]);
        command.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        command.arg(format!("http://{}/{target}", self.address));
        command
    }
}

/// Returns a command that inherits none of the user's settings, keys or proxies, and does not look for any in
/// a cloud metadata service.
pub fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).stdin(Stdio::null());
    command.envs([("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_REGION", REGION)]);
    command.envs(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"].map(|name| (name, "/dev/null")));
    command
}

/// Runs a program that must succeed, and returns its stdout.
pub fn output(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let ended = command.output().with_context(|| format!("cannot run {name}"))?;
    let [printed, errors] = [&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(ended.status.success(), "{name}: {errors:.500} {printed:.500}");
    Ok(printed.into_owned())
}
