//! Decides which sync rounds compare the whole tree, to replace copies that have lost data. Damage does not
//! mark a directory as changed, so the other rounds would skip such copies.

use std::time::{Duration, Instant};

use eggs_client::internal::Internal;
use eggs_client::{Client, KnownDamage};

/// Interval between searches while the record of damage looks the same. A follower may only see the number of
/// bad blocks, which stays the same if one block is repaired and another goes bad.
const REPEATED_EVERY: Duration = Duration::from_secs(3600);

/// The pause after a search, as a multiple of its duration. During a repair, the record of damage changes
/// between any two rounds.
const PAUSE_FACTOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct DamageSearchSchedule {
    /// The damage that the last complete search was made for, and when that search ended.
    searched: Option<(KnownDamage, Instant)>,
    /// The damage that the current round searches for, and when that search began.
    due: Option<(KnownDamage, Instant)>,
    /// No search begins before this instant. A search that becomes necessary earlier waits.
    paused_until: Option<Instant>,
}

impl DamageSearchSchedule {
    /// Reads the destination's record of damage. If the registry is offline, the round does not search.
    pub(super) async fn begin_round(&mut self, client: &Client) {
        let known = Internal(client).known_damage().await.ok();
        self.searched.take_if(|(searched, at)| {
            at.elapsed() >= REPEATED_EVERY || known.as_ref().is_some_and(|known| known != searched)
        });
        let now = Instant::now();
        let may_search = self.searched.is_none() && self.paused_until.is_none_or(|until| now >= until);
        self.due = known.filter(|known| may_search && !known.is_empty()).map(|known| (known, now));
    }

    pub(super) fn is_due(&self) -> bool {
        self.due.is_some()
    }

    /// Starts the pause if this round has searched, whether or not it has succeeded.
    pub(super) fn pause(&mut self) {
        if let Some((_, began)) = &self.due {
            self.paused_until = Some(Instant::now() + began.elapsed() * PAUSE_FACTOR);
        }
    }

    pub(super) fn complete_round(&mut self) {
        if let Some((damage, _)) = self.due.take() {
            self.searched = Some((damage, Instant::now()));
        }
    }
}
