//! Provides the request logic with this machine's clock, timers and random numbers.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use eggs_wire_core::ask::{Link, shortened};
use eggs_wire_core::leaders::Leaders;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tonic::Status;

use crate::connection::CONNECT_TIMEOUT;
use crate::trust::OtherSecret;

/// The increment of SplitMix64.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// State shared by the requests of a process or of one client: a clock, and cached information about the
/// replicas.
#[derive(Debug)]
pub struct Asker {
    started: Instant,
    leaders: Arc<Mutex<Leaders>>,
    /// State of the random number generator that jitters retry pauses.
    random: AtomicU64,
}

impl Asker {
    pub fn new(leaders: Leaders) -> Asker {
        let leaders = Arc::new(Mutex::new(leaders));
        Asker { started: Instant::now(), leaders, random: AtomicU64::new(entropy()) }
    }
}

impl Link for Asker {
    type Sleep = tokio::time::Sleep;

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, pause: Duration) -> tokio::time::Sleep {
        tokio::time::sleep(pause)
    }

    /// SplitMix64 (Steele, Lea, Flood 2014), seeded by the system. Every request draws a number or two, and
    /// asking the system each time would cost a system call.
    fn entropy(&self) -> u64 {
        let state = self.random.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn leaders<R>(&self, look: impl FnOnce(&mut Leaders) -> R) -> R {
        look(&mut self.leaders.lock())
    }

    /// Checks whether `address` accepts connections, without sending anything. The spawned task is bounded by
    /// its timeout.
    fn probe(&self, address: Arc<str>) {
        let leaders = Arc::clone(&self.leaders);
        tokio::spawn(async move {
            if let Ok(Ok(_)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&*address)).await {
                leaders.lock().reached(&address);
            }
        });
    }
}

/// Returns a random number from the system, using a system call. Falls back to the clock's bits, which are
/// good enough for jitter and session ids.
pub fn entropy() -> u64 {
    getrandom::u64().unwrap_or_else(|_| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        (since.as_nanos() as u64).wrapping_mul(STEP)
    })
}

/// Returns the innermost cause of a transport failure as human-readable text. "Connection refused" is more
/// useful than "transport error".
pub fn reason(status: &Status) -> String {
    let mut words = status.message().to_owned();
    let mut source = status.source();
    while let Some(error) = source {
        words = error.to_string();
        source = error.source();
    }
    if words.is_empty() {
        words = status.code().to_string();
    }
    shortened(&words)
}

/// Returns whether a request was not sent because the remote host has a different cluster secret. Retrying
/// with that host does not help.
pub fn has_other_secret(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        if inner.is_some_and(<dyn Error + Send + Sync>::is::<OtherSecret>) {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asker() -> Asker {
        Asker::new(Leaders::new(&[], 0))
    }

    #[test]
    fn pauses_are_random_and_differ_between_processes() {
        let seeded = Asker { random: AtomicU64::new(1_234_567), ..asker() };
        // The published SplitMix64 outputs for this seed.
        let expected: [u64; 3] =
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423];
        assert_eq!([seeded.entropy(), seeded.entropy(), seeded.entropy()], expected);
        assert_ne!(asker().entropy(), asker().entropy());
    }
}
