//! Tests of the requests that a web page can make a browser send to a cluster on the same host.

use std::net::SocketAddr;

use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::pb::{self, registry_request};
use eggs_tests::{Daemons, TOO_LONG, grpc_message, runtime, scratch};
use prost::Message as _;
use tonic::Request;

const GRPC: &str = "content-type: application/grpc\r\n";

fn hello() -> pb::RegistryRequest {
    let header = Some(pb::RequestHeader { version: PROTOCOL_VERSION, ..pb::RequestHeader::default() });
    pb::RegistryRequest { header, op: Some(registry_request::Op::Hello(pb::Hello {})) }
}

/// Sends an HTTP/1.1 request and returns the response status. A call that reaches its service gets 200, even
/// if it fails there.
fn status(address: SocketAddr, method: &str, path: &str, headers: &str) -> u16 {
    use std::io::{Read as _, Write as _};
    let body = grpc_message(&hello().encode_to_vec());
    let length = body.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\n{headers}content-length: {length}\r\n\r\n");
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TOO_LONG)).unwrap();
    stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).unwrap();
    String::from_utf8_lossy(&line[9..]).parse().unwrap()
}

/// DA-8.
#[test]
fn web_page_cannot_modify_an_open_cluster() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    let shuckle = daemons.shuckle();
    for (name, call) in [
        ("shuckle", "RegistryService/Call"),
        ("shard", "ShardService/Call"),
        ("shard", "StepService/Call"),
        ("crossdir", "CrossdirService/Call"),
        ("blockd-a", "BlockService/Erase"),
        ("blockd-a", "BlockSpans/WriteSpan"),
    ] {
        for (headers, expected) in [
            ("content-type: text/plain\r\norigin: http://other.example\r\n", 403),
            ("content-type: text/plain\r\n", 415),
            ("content-type: application/grpc-web\r\n", 415),
            ("", 415),
            (GRPC, 400),
        ] {
            let status = status(daemons.address(name), "POST", &format!("/eggs.v1.{call}"), headers);
            assert_eq!(status, expected, "{call}: {headers}");
        }
    }
    runtime().block_on(async {
        let channel = eggs_daemon::channel::connect(&shuckle.to_string(), None).unwrap();
        let mut client = RegistryServiceClient::new(channel);
        client.call(hello()).await.unwrap();
        // A page can make its own host name resolve to this host's address (DNS rebinding).
        for origin in ["http://other.example".to_owned(), "null".to_owned(), format!("http://{shuckle}")] {
            let mut request = Request::new(hello());
            request.metadata_mut().insert("origin", origin.parse().unwrap());
            let refusal = client.call(request).await.unwrap_err();
            assert!(refusal.message().contains("403"), "{origin}: {refusal}");
        }
    });
    // The dashboard is read-only.
    for page in
        ["/", "/api/v1/status", "/api/v1/block-services", "/api/v1/janitor", "/api/v1/mounts", "/metrics"]
    {
        for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
            assert_eq!(status(shuckle, method, page, ""), 405, "{method} {page}");
        }
    }
}
