//! Adds latency between network namespaces, for kernels without `netem`.
//!
//! Each namespace has a TUN device. One thread reads the packets sent to these devices, delays each packet,
//! and writes it to the receiver's device. All packets wait equally long in one queue, so they are never
//! reordered. A large segment passes as one packet of up to 64 KiB without a checksum, as it does between
//! veth devices.
//!
//! Overheads:
//! - Each packet costs two system calls and two copies, plus a wake-up if it arrives alone. The thread
//!   belongs to this process, so its CPU time is not included in the results. However, that time is
//!   unavailable to the daemons, which is noticeable on a two-core machine.
//! - The kernel processes a daemon's incoming packets in this thread, whereas with veth devices the sender
//!   pays for that. Daemons therefore appear to use less CPU with a delay than without. Only compare rows
//!   with the same delay.
//! - The thread wakes up late, especially when all cores are busy, which adds to the delay. The `round_trip`
//!   rows show the resulting delay on idle cores.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::Ipv4Addr;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use eggs_tests::{Network, TOO_LONG, run};
use rustix::process::setpriority_process;
use rustix::thread::set_current_timer_slack;

/// Number of packets a device queues while the thread is busy. Further packets are dropped.
const QUEUE: usize = 4096;
/// Name of the device in every namespace.
pub const DEVICE: &str = "slow";
/// Offset of the flags in `struct ifreq`, right after the name.
const IFREQ_FLAGS: usize = 16;
/// Size of the `struct virtio_net_hdr` that precedes each packet. It describes how to split a large segment,
/// and must be passed on to the receiving device.
const HEADER_BYTES: usize = 10;
const PACKET_BYTES_MAX: usize = HEADER_BYTES + (1 << 16);
/// Offset of the destination address in an IPv4 packet.
const DESTINATION: usize = 16;
/// Maximum number of packets read from one device before moving on to the next.
const BATCH: usize = 64;
/// Maximum number of packets in flight. Further packets wait in the devices.
const HELD_MAX: usize = 4096;
/// The thread has a higher priority than all daemons, because a real cable does not wait for a CPU.
const PRIORITY: i32 = -20;
/// How often the stop flag is checked when there is no traffic.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Forwards packets until it is dropped, which also removes the devices.
pub struct SlowCable {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// A packet in flight.
struct Packet {
    due: Instant,
    /// Index of the destination device.
    to: usize,
    bytes: Box<[u8]>,
}

/// Creates the device in this thread's namespace. The device exists as long as the file is open.
fn open_device() -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16;
    request[IFREQ_FLAGS..IFREQ_FLAGS + 2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel reads and writes one `struct ifreq`, and `request` has that size.
    let named = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    check(named)?;
    let offload = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the argument is a number, so the kernel touches no memory of ours.
    let set = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offload) };
    check(set)?;
    Ok(file)
}

/// Routes traffic from this thread's namespace to the other namespaces through a new device. The routes are
/// removed with the device.
fn divert(own: Ipv4Addr, all: &[Ipv4Addr]) -> Result<File> {
    let device = open_device().context("cannot make a TUN device")?;
    let ip = |words: String| run(Command::new("ip").args(words.split(' ')), b"", TOO_LONG).ok();
    ip(format!("link set {DEVICE} txqueuelen {QUEUE} up"));
    // The kernel prefers a host route over the bridge's route.
    for other in all.iter().filter(|&&other| other != own) {
        ip(format!("route add {other} dev {DEVICE} src {own}"));
    }
    Ok(device)
}

impl SlowCable {
    /// Delays every packet between the hosts and the clients of a network.
    pub fn connect(network: &Network, delay: Duration) -> Result<SlowCable> {
        SlowCable::lay(network, delay, None)
    }

    /// Delays every packet like `connect`, but delivers packets through the bridge, where [`Network::limit`]
    /// applies.
    pub fn through_bridge(network: &Network, delay: Duration) -> Result<SlowCable> {
        let router = network.on_hub(|| {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            run(
                Command::new("ip").args(["address", "add", "10.77.0.254/24", "dev", "bridge"]),
                b"",
                TOO_LONG,
            )
            .ok();
            divert(Ipv4Addr::UNSPECIFIED, &[])
        })?;
        SlowCable::lay(network, delay, Some(router))
    }

    fn lay(network: &Network, delay: Duration, router: Option<File>) -> Result<SlowCable> {
        let mut addresses: Vec<Ipv4Addr> = (0..network.hosts()).map(|host| network.address(host)).collect();
        addresses.push(network.client_address());
        let mut devices = Vec::new();
        for host in 0..network.hosts() {
            devices.push(network.on_host(host, || divert(network.address(host), &addresses))?);
        }
        devices.push(network.on_client(|| divert(network.client_address(), &addresses))?);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            if let Err(error) = carry(&devices, router.as_ref(), &addresses, delay, &stopped) {
                eprintln!("packets no longer pass between the hosts: {error}");
            }
        });
        Ok(SlowCable { stop, thread: Some(thread) })
    }
}

impl Drop for SlowCable {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

fn carry(
    devices: &[File],
    router: Option<&File>,
    addresses: &[Ipv4Addr],
    delay: Duration,
    stop: &AtomicBool,
) -> io::Result<()> {
    setpriority_process(None, PRIORITY)?;
    // The kernel's default timer slack lets a thread sleep 50 µs longer than requested.
    set_current_timer_slack(NonZeroU64::new(1))?;
    let polled = |device: &File| libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut polled: Vec<libc::pollfd> = devices.iter().map(polled).collect();
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    let mut held = VecDeque::<Packet>::new();
    while !stop.load(Ordering::Relaxed) {
        let next = held.front().map(|packet| packet.due.saturating_duration_since(Instant::now()));
        wait(&mut polled, next.unwrap_or(POLL_INTERVAL))?;
        for (device, _) in devices.iter().zip(&polled).filter(|(_, polled)| polled.revents != 0) {
            for _ in 0..BATCH.min(HELD_MAX.saturating_sub(held.len())) {
                let Some(length) = read(device, &mut buffer)? else { break };
                let packet = &buffer[..length];
                if let Some(to) = receiver(packet, addresses) {
                    held.push_back(Packet { due: Instant::now() + delay, to, bytes: packet.into() });
                }
            }
        }
        let now = Instant::now();
        let due = held.partition_point(|packet| packet.due <= now);
        for packet in held.drain(..due) {
            router.unwrap_or(&devices[packet.to]).write_all(&packet.bytes)?;
        }
    }
    Ok(())
}

/// Waits until a device has a packet, but not longer than `limit`.
fn wait(devices: &mut [libc::pollfd], limit: Duration) -> io::Result<()> {
    let limit = libc::timespec { tv_sec: 0, tv_nsec: limit.min(POLL_INTERVAL).subsec_nanos().into() };
    let count = devices.len() as libc::nfds_t;
    // SAFETY: `devices` has `count` elements, and the kernel keeps no pointer after the call.
    let ready = unsafe { libc::ppoll(devices.as_mut_ptr(), count, &raw const limit, std::ptr::null()) };
    match check(ready) {
        Err(error) if error.kind() == ErrorKind::Interrupted => Ok(()),
        checked => checked,
    }
}

/// Reads one packet. Returns `None` if none is waiting.
fn read(mut device: &File, buffer: &mut [u8]) -> io::Result<Option<usize>> {
    match device.read(buffer) {
        Ok(length) => Ok(Some(length)),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the index of a packet's destination host, or `None` if it is not an IPv4 packet addressed to a
/// host.
fn receiver(packet: &[u8], addresses: &[Ipv4Addr]) -> Option<usize> {
    let packet = packet.get(HEADER_BYTES..)?;
    let address: [u8; 4] = packet.get(DESTINATION..)?.first_chunk().copied()?;
    let host = addresses.iter().position(|known| known.octets() == address)?;
    (packet[0] >> 4 == 4).then_some(host)
}

/// Converts a system call's return value into a result.
fn check(returned: libc::c_int) -> io::Result<()> {
    if returned < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receiver_is_parsed_from_ipv4_destination() {
        let network = &[1, 2, 3, 4].map(|host| Ipv4Addr::new(10, 78, 0, host));
        let packet = |version: u8, to: [u8; 4]| {
            let mut packet = vec![0; HEADER_BYTES + 20];
            packet[HEADER_BYTES] = (version << 4) | 5;
            packet[HEADER_BYTES + DESTINATION..].copy_from_slice(&to);
            packet
        };
        assert_eq!(receiver(&packet(4, [10, 78, 0, 1]), network), Some(0));
        assert_eq!(receiver(&packet(4, [10, 78, 0, 4]), network), Some(3));
        assert_eq!(receiver(&packet(4, [10, 78, 0, 0]), network), None);
        assert_eq!(receiver(&packet(6, [10, 78, 0, 1]), network), None);
        assert_eq!(receiver(&packet(4, [10, 78, 0, 1])[..HEADER_BYTES + 19], network), None);
    }
}
