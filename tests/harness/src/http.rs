//! Helpers to fetch pages over HTTP/1.1 and to send raw bytes.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Page {
    pub status: u16,
    pub headers: String,
    pub body: String,
}

/// Sends a GET request.
///
/// # Panics
/// If the response is not HTTP.
pub fn get(address: SocketAddr, path: &str) -> Page {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("timeout");
    write!(stream, "GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").expect("send");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).expect("receive");
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let (headers, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{path}: {answer}"));
    let status = headers.split(' ').nth(1).and_then(|code| code.parse().ok());
    let chunked = headers.to_ascii_lowercase().contains("transfer-encoding: chunked");
    Page {
        status: status.unwrap_or_else(|| panic!("{path}: {headers}")),
        headers: headers.to_owned(),
        body: if chunked { unchunked(body) } else { body.to_owned() },
    }
}

fn unchunked(mut body: &str) -> String {
    let mut whole = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).expect("size of a chunk");
        let Some(chunk) = rest.get(..size).filter(|chunk| !chunk.is_empty()) else { break };
        whole.push_str(chunk);
        body = rest[size..].trim_start_matches("\r\n");
    }
    whole
}

/// Fetches a JSON page.
///
/// # Panics
/// If the response is not a 200 with JSON.
pub fn json(address: SocketAddr, path: &str) -> serde_json::Value {
    let page = get(address, path);
    assert_eq!(page.status, 200, "{path}: {}", page.body);
    assert!(page.headers.to_ascii_lowercase().contains("content-type: application/json"), "{}", page.headers);
    serde_json::from_str(&page.body).unwrap_or_else(|error| panic!("{path}: {error} in {}", page.body))
}

/// Returns the sum of a metric's series whose text contains `label`. An empty `label` matches all series.
///
/// # Panics
/// If a value is not a number.
pub fn metric(address: SocketAddr, name: &str, label: &str) -> f64 {
    let page = get(address, "/metrics").body;
    let series =
        page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name) && line.contains(label));
    series.map(|line| line.rsplit(' ').next().unwrap_or_default().parse::<f64>().expect("a number")).sum()
}

/// Returns the problems listed in a response from shuckle's `/api/v1/status`.
///
/// # Panics
/// If `status` is not such a response.
pub fn problems(status: &serde_json::Value) -> Vec<String> {
    let reasons = status["health"]["reasons"].as_array().unwrap_or_else(|| panic!("no reasons: {status}"));
    reasons.iter().map(|reason| reason["text"].as_str().unwrap_or_default().to_owned()).collect()
}

/// Sends bytes on a new connection, shuts down the write side, and reads the response until the peer closes
/// the connection or `patience` elapses.
pub fn send_raw(address: SocketAddr, bytes: &[u8], patience: Duration) -> Vec<u8> {
    let mut answer = Vec::new();
    let Ok(mut stream) = TcpStream::connect_timeout(&address, TIMEOUT) else { return answer };
    let _ = stream.set_read_timeout(Some(patience));
    let _ = stream.set_write_timeout(Some(patience));
    // The peer may close the connection midway, which is also a valid outcome.
    if stream.write_all(bytes).is_ok() {
        let _ = stream.shutdown(std::net::Shutdown::Write);
    }
    let _ = (&mut stream).take(1 << 20).read_to_end(&mut answer);
    answer
}
