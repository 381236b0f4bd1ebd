//! Captures what an eavesdropper on a [`Network`](crate::Network) can read.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

use crate::net::{DESTINATION, SOURCE};

/// A size larger than any packet that the kernel passes between namespaces.
const FRAME_BYTES_MAX: usize = 1 << 17;
/// Socket buffer for packets that arrive while another is being searched.
const BUFFER_BYTES: usize = 64 << 20;
/// How often the stop flag is checked when there is no traffic.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The source and destination addresses of a packet.
pub type Way = (Ipv4Addr, Ipv4Addr);

/// Searches all packets for some words.
#[derive(Debug)]
pub struct Tap {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<BTreeSet<Way>>>,
}

impl Tap {
    /// Starts capturing in this thread's network namespace.
    pub(crate) fn new(words: &[&str]) -> Tap {
        let socket =
            socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, Some(eth::ALL))
                .expect("a packet socket");
        set_socket_timeout(&socket, Timeout::Recv, Some(POLL_INTERVAL)).expect("a timeout");
        set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES).expect("a buffer");
        let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let thread = {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || search(&socket, &words, &stop))
        };
        Tap { stop, thread }
    }

    /// Stops capturing and returns, for each word, the address pairs between which it was seen.
    ///
    /// # Panics
    /// If the packets could not be read.
    pub fn finish(self) -> Vec<BTreeSet<Way>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the tap")
    }
}

fn search(socket: &OwnedFd, words: &[String], stop: &AtomicBool) -> Vec<BTreeSet<Way>> {
    let mut seen = vec![BTreeSet::new(); words.len()];
    let mut frame = vec![0; FRAME_BYTES_MAX];
    loop {
        // When stopping, only drain the packets that have already arrived. Hosts always send something, so
        // waiting for silence would never end.
        let ends = stop.load(Ordering::Relaxed);
        let flags = if ends { RecvFlags::DONTWAIT } else { RecvFlags::empty() };
        let length = match recv(socket, &mut frame[..], flags) {
            Ok((length, _)) => length,
            Err(Errno::AGAIN) if ends => return seen,
            Err(Errno::AGAIN | Errno::INTR) => continue,
            Err(error) => panic!("the tap: {error}"),
        };
        let Some(way) = way(&frame[..length]) else { continue };
        let text = String::from_utf8_lossy(&frame[..length]);
        for (word, ways) in words.iter().zip(&mut seen) {
            if text.contains(word.as_str()) {
                ways.insert(way);
            }
        }
    }
}

/// Returns a frame's IPv4 addresses, or `None` if it is too short to have them.
fn way(frame: &[u8]) -> Option<Way> {
    let address = |at: u32| {
        let bytes: [u8; 4] = frame.get(at as usize..)?.first_chunk().copied()?;
        Some(Ipv4Addr::from(bytes))
    };
    Some((address(SOURCE)?, address(DESTINATION)?))
}
