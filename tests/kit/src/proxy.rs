//! An HTTP/1.1 proxy that makes a loopback server as slow and unreliable as a cloud service.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

const PIECE_BYTES: usize = 256 << 10;
/// An idle connection may send a burst of this much time's worth of bytes, so that threads that wake up late
/// lose no bandwidth.
const BURST: Duration = Duration::from_millis(10);

/// The details of a request that are passed to a rule.
#[derive(Debug, Clone)]
pub struct ProxiedRequest {
    pub method: String,
    /// The request's path and query.
    pub target: String,
    pub accepts_gzip: bool,
    pub has_md5: bool,
}

impl ProxiedRequest {
    pub fn is_listing(&self) -> bool {
        self.target.contains("list-type=") || self.target.contains("comp=list")
    }
}

/// The fault to inject into one request.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    None,
    /// Responds with this status, without forwarding the request.
    Status(u16),
    /// Sends this text as the whole response and closes the connection, without forwarding the request.
    Answer(&'static str),
    /// Closes the connection without forwarding the request.
    Dropped,
    /// Forwards the request, and closes the connection without a response.
    Unanswered,
    /// Closes the connection in the middle of the response body.
    Cut,
    /// Forwards the request, and delays the response by this long.
    Late(Duration),
    /// Rewrites the response body.
    Edited(fn(&str) -> String),
}

type Rule = Box<dyn FnMut(&ProxiedRequest) -> Fault + Send>;

struct Shared {
    behind: SocketAddr,
    rule: Mutex<Rule>,
    /// Bytes per second in each direction, or 0 for unlimited.
    rate: AtomicU64,
    up: Direction,
    down: Direction,
    has_ended: AtomicBool,
}

struct Direction {
    bytes: AtomicU64,
    free_at: Mutex<Instant>,
}

/// A proxy that accepts connections until it is dropped.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Proxy({} to {})", self.address, self.shared.behind)
    }
}

impl Proxy {
    /// # Panics
    /// When there is no free port.
    pub fn start(behind: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let [up, down] = [(); 2].map(|()| Direction { bytes: 0.into(), free_at: Instant::now().into() });
        let rule = Mutex::<Rule>::new(Box::new(|_| Fault::None));
        let shared = Arc::new(Shared { behind, rule, rate: 0.into(), up, down, has_ended: false.into() });
        let proxy = Proxy { address: listener.local_addr().expect("a port"), shared: Arc::clone(&shared) };
        spawn(move || {
            for near in listener.incoming().flatten().take_while(|_| !shared.has_ended.load(Relaxed)) {
                let shared = Arc::clone(&shared);
                // Either end may disconnect at any time.
                spawn(move || drop(shared.serve(near)));
            }
        });
        proxy
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the rule that chooses the fault for each further request.
    ///
    /// # Panics
    /// If an earlier rule has panicked.
    pub fn set_rule(&self, rule: impl FnMut(&ProxiedRequest) -> Fault + Send + 'static) {
        *self.shared.rule.lock().expect("a rule") = Box::new(rule);
    }

    /// Limits the combined rate of the bodies of all connections, in each direction. 0 means unlimited.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.shared.rate.store(bytes_per_second, Relaxed);
    }

    /// The bytes of all bodies that the server has sent.
    pub fn bytes_down(&self) -> u64 {
        self.shared.down.bytes.load(Relaxed)
    }

    /// Returns the bytes of all bodies that were sent to the server.
    pub fn bytes_up(&self) -> u64 {
        self.shared.up.bytes.load(Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, Relaxed);
        let _ = TcpStream::connect(self.address);
    }
}

/// The head of an HTTP message: its lines with their line endings, without the final empty line.
struct Head(Vec<String>);

impl Head {
    fn read(from: &mut impl io::BufRead) -> io::Result<Head> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if from.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            } else if line == "\r\n" {
                return Ok(Head(lines));
            }
            lines.push(line);
        }
    }

    fn word(&self, index: usize) -> &str {
        self.0.first().and_then(|line| line.split(' ').nth(index)).unwrap_or_default()
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .filter_map(|line| line.split_once(':'))
            .find(|(found, _)| found.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    fn length(&self) -> u64 {
        self.value("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)
    }

    /// Writes the head, omitting the headers in `without` and appending `more`.
    fn write(&self, to: &mut TcpStream, without: &[&str], more: &str) -> io::Result<()> {
        let is_kept = |line: &&str| !without.iter().any(|name| line.to_ascii_lowercase().starts_with(name));
        to.write_all(
            self.0
                .iter()
                .map(String::as_str)
                .filter(is_kept)
                .chain([more, "\r\n"])
                .collect::<String>()
                .as_bytes(),
        )
    }
}

impl Shared {
    fn serve(&self, mut to_near: TcpStream) -> io::Result<()> {
        to_near.set_nodelay(true)?;
        let mut from_near = BufReader::new(to_near.try_clone()?);
        let mut far = None;
        loop {
            let request = Head::read(&mut from_near)?;
            let accepts_gzip = request.value("accept-encoding") == Some("gzip");
            let asked = ProxiedRequest {
                method: request.word(0).to_owned(),
                target: request.word(1).to_owned(),
                accepts_gzip,
                has_md5: request.value("content-md5").is_some(),
            };
            if request.value("expect").is_some() {
                to_near.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
            }
            let fault = self.rule.lock().map_or(Fault::Dropped, |mut rule| rule(&asked));
            match fault {
                Fault::Dropped => return Ok(()),
                Fault::Answer(text) => return to_near.write_all(text.as_bytes()),
                Fault::Status(status) => {
                    io::copy(&mut (&mut from_near).take(request.length()), &mut io::sink())?;
                    write!(to_near, "HTTP/1.1 {status} Fault\r\ncontent-length: 0\r\n\r\n")?;
                    continue;
                }
                _ => {}
            }
            let from_far = match &mut far {
                Some(far) => far,
                none => none.insert(BufReader::new(TcpStream::connect(self.behind)?)),
            };
            from_far.get_ref().set_nodelay(true)?;
            request.write(from_far.get_mut(), &["expect:"], "")?;
            self.copy(&mut from_near, from_far.get_mut(), request.length(), &self.up)?;
            let answer = Head::read(from_far)?;
            match fault {
                Fault::Unanswered => return Ok(()),
                Fault::Late(time) => sleep(time),
                _ => {}
            }
            self.pass_answer(&answer, from_far, &mut to_near, fault, asked.method != "HEAD")?;
            if answer.value("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")) {
                return Ok(());
            }
        }
    }

    fn pass_answer(
        &self,
        head: &Head,
        from: &mut BufReader<TcpStream>,
        to: &mut TcpStream,
        fault: Fault,
        has_body: bool,
    ) -> io::Result<()> {
        let send = |mut from: &mut dyn io::Read, to: &mut TcpStream, length: u64| {
            let is_cut = matches!(fault, Fault::Cut);
            self.copy(&mut from, to, if is_cut { length / 2 } else { length }, &self.down)?;
            if is_cut { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
        };
        let is_chunked = head.value("transfer-encoding").is_some();
        if !has_body || !is_chunked && !matches!(fault, Fault::Edited(_)) {
            head.write(to, &[], "")?;
            return send(from, to, if has_body { head.length() } else { 0 });
        }
        let mut body = Vec::new();
        from.take(head.length()).read_to_end(&mut body)?;
        let mut has_chunks = is_chunked;
        while has_chunks {
            let mut line = String::new();
            from.read_line(&mut line)?;
            let length = u64::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
            from.take(length).read_to_end(&mut body)?;
            from.read_line(&mut line)?;
            has_chunks = length > 0;
        }
        if let Fault::Edited(edit) = fault {
            body = edit(&String::from_utf8_lossy(&body)).into_bytes();
        }
        head.write(
            to,
            &["content-length:", "transfer-encoding:"],
            &format!("content-length: {}\r\n", body.len()),
        )?;
        send(&mut &body[..], to, body.len() as u64)
    }

    fn copy(
        &self,
        from: &mut impl io::Read,
        to: &mut TcpStream,
        mut bytes: u64,
        direction: &Direction,
    ) -> io::Result<()> {
        let mut buffer = vec![0; PIECE_BYTES.min(bytes as usize)];
        while bytes > 0 {
            let piece = &mut buffer[..PIECE_BYTES.min(bytes as usize)];
            from.read_exact(piece)?;
            let rate = self.rate.load(Relaxed);
            let now = Instant::now();
            let due = direction.free_at.lock().ok().filter(|_| rate > 0).map(|mut free_at| {
                *free_at = now.checked_sub(BURST).unwrap_or(now).max(*free_at)
                    + Duration::from_secs_f64(piece.len() as f64 / rate as f64);
                *free_at
            });
            sleep(due.unwrap_or(now).saturating_duration_since(now));
            to.write_all(piece)?;
            direction.bytes.fetch_add(piece.len() as u64, Relaxed);
            bytes -= piece.len() as u64;
        }
        Ok(())
    }
}
