//! A mock that does not belong to the cluster and listens where a service is expected.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const TLS: u8 = 0x16;

/// A listener that responds to TLS as 0.1.0 programs do, by treating it as a malformed request.
pub struct Forger {
    pub address: SocketAddr,
    /// The first bytes received on each connection.
    received: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Forger {
    /// Starts the listener, which runs until the test process exits.
    pub fn start(listener: TcpListener) -> Forger {
        let address = listener.local_addr().expect("an address");
        let received = Arc::<Mutex<Vec<_>>>::default();
        let notes = Arc::clone(&received);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
                let mut first = vec![0; 16 << 10];
                let length = stream.read(&mut first).unwrap_or(0);
                first.truncate(length);
                notes.lock().unwrap_or_else(PoisonError::into_inner).push(first);
                let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n");
            }
        });
        Forger { address, received }
    }

    /// Returns the number of connections so far, and asserts that all of them used TLS.
    pub fn count(&self) -> usize {
        let received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        for first in received.iter() {
            assert!(first.first().is_none_or(|byte| *byte == TLS), "{}", String::from_utf8_lossy(first));
        }
        received.len()
    }
}
