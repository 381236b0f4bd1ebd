//! Tests `/readyz` when all hosts start together, both initially and after a full restart.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use eggs_embedded::Cluster;

const LIMIT: Duration = Duration::from_secs(60);

fn readyz(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

fn wait_until_ready(addresses: &[SocketAddr]) {
    let began = Instant::now();
    while let Some(answer) =
        addresses.iter().map(|&address| readyz(address)).max().filter(|worst| !worst.contains(" 200 "))
    {
        assert!(answer.contains(" 503 ") && began.elapsed() < LIMIT, "{answer}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_hosts_become_ready_after_a_first_and_a_cold_start() {
    let directory = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let cluster = Cluster::start(super::replicated(&directory.path().join("cluster"))).await.unwrap();
        let addresses = cluster.addresses().to_vec();
        tokio::task::spawn_blocking(move || wait_until_ready(&addresses)).await.unwrap();
        cluster.stop().await;
    }
}
