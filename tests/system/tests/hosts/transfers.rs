//! Uploads over HTTP, at all three gateways: `cache serve`, the dashboard and S3.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use eggs_tests::{Connection, Process, TOO_LONG, Up, reserve_port, runtime, scratch, until_upgraded};

const BODY: &str = "0123456789";
const HALF: &str = "01234";

#[derive(Clone, Copy)]
struct Gateway {
    address: SocketAddr,
    /// The path of a request, up to the name of the file.
    prefix: &'static str,
}

impl Gateway {
    /// Starts an upload, and sends `body` once the gateway has begun to read it. `framing` is the header that
    /// says where the body ends.
    fn put(self, name: &str, framing: &str, body: &str) -> BufReader<TcpStream> {
        let Gateway { address, prefix } = self;
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TOO_LONG)).unwrap();
        let headers = format!("host: {address}\r\nx-eggs-request: 1\r\nexpect: 100-continue\r\n{framing}");
        let head = format!("PUT {prefix}{name} HTTP/1.1\r\n{headers}\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        let mut stream = BufReader::new(stream);
        assert_eq!(line(&mut stream), "HTTP/1.1 100 Continue\r\n", "{prefix}");
        assert_eq!(line(&mut stream), "\r\n");
        stream.get_mut().write_all(body.as_bytes()).unwrap();
        stream
    }

    fn cut_http1(self, framing: &str, body: &str) {
        let mut stream = self.put("cut", framing, body);
        stream.get_ref().shutdown(Shutdown::Write).unwrap();
        let mut response = Vec::new();
        // The gateway may also reset the connection.
        let _ = stream.read_to_end(&mut response);
        assert!(!response.starts_with(b"HTTP/1.1 2"), "{}", self.prefix);
    }

    /// Resets one upload, after another one on the same connection has stored the file `whole`.
    fn cut_http2(self, length: Option<&str>, whole: &str) {
        let mut headers = vec![("x-eggs-request", "1")];
        headers.extend(length.map(|length| ("content-length", length)));
        let mut connection = Connection::open(self.address);
        let cut = connection.put(&format!("{}reset", self.prefix), &headers, HALF.as_bytes());
        let other = connection.put(&format!("{}{whole}", self.prefix), &headers, BODY.as_bytes());
        connection.finish(other);
        connection.answer(other, TOO_LONG).expect("an answer");
        connection.reset(cut);
    }
}

fn line(stream: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    stream.read_line(&mut line).unwrap();
    line
}

#[test]
fn interrupted_upload_publishes_nothing() {
    let folder = scratch();
    let s3 = Gateway { address: reserve_port(), prefix: "/uploads/s3-" };
    let up = Up::start_with(&folder.path().join("data"), &["--closed", &format!("--s3={}", s3.address)]);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl().with_secret(up.data().join("secret")).in_folder(folder.path());
    let ctl = ctl.with_variables(&[("EGGS_CACHE_DIR", "cache".to_owned())]);
    ctl.ok("mkdir /uploads");
    // The command may report progress.
    let _ = ctl.run(["grant", "anonymous", "/uploads", "writer"]).code(0);
    let serving = Process::spawn("cache", &mut ctl.command(["cache", "serve", "--listen=127.0.0.1:0"]));
    let address = serving
        .wait_for("its address", TOO_LONG, |line| line.strip_prefix("serving the cache at ")?.parse().ok());
    let cache = Gateway { address, prefix: "/api/files/uploads/cache-" };
    let dashboard =
        Gateway { address: up.address(), prefix: "/api/v1/files/content?path=/uploads/dashboard-" };

    // S3 speaks only HTTP/1, and needs a length. Over HTTP/2, the dashboard needs one too.
    cache.cut_http2(None, "unsized");
    for gateway in [cache, dashboard] {
        gateway.cut_http2(Some("10"), "http2");
        gateway.cut_http1("transfer-encoding: chunked", &format!("5\r\n{HALF}\r\n"));
    }
    for gateway in [s3, cache, dashboard] {
        gateway.cut_http1("content-length: 10", HALF);
        let status = line(&mut gateway.put("http1", "content-length: 10", BODY));
        assert!(status.starts_with("HTTP/1.1 20"), "{}: {status}", gateway.prefix);
    }

    let whole =
        ["cache-http1", "cache-http2", "cache-unsized", "dashboard-http1", "dashboard-http2", "s3-http1"];
    assert_eq!(ctl.names("/uploads"), whole);
    for name in whole {
        assert_eq!(ctl.ok(&format!("cat /uploads/{name}")).text(), BODY);
    }
    up.stop();
}
