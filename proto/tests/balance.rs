//! Simulates the placement of ten million directories, and checks that no shard gets many more than the
//! others.

use eggs_proto::balance::{Balance, has_enough, mean};
use eggs_proto::limits::SHARDS;
use eggs_proto::pb::Placing;
use eggs_proto::{InodeId, InodeType, ShardId, pb};

/// Number of directories created between two cluster map updates, which is a few seconds' worth.
const MAP_UPDATE_INTERVAL: u64 = 30_000;
const TOTAL_DIRECTORIES: u64 = 10_000_000;

/// The shard weights, and the coordinator's and leaders' view of them.
struct Cluster {
    weights: Vec<u64>,
    balance: Balance,
    mean: u64,
    made: u64,
    alone: u64,
    turn: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let weights = vec![0; usize::from(SHARDS)];
        let balance = Balance::default();
        let mut cluster = Cluster { weights, balance, mean: 0, made: 0, alone: 0, turn: 0 };
        cluster.refresh_map();
        cluster
    }

    fn refresh_map(&mut self) {
        let place =
            |(group, &weight)| pb::GroupPlace { group, weight, leader: 1, alive: true, ..Default::default() };
        let groups = (0..).zip(&self.weights).map(place).collect();
        let map = pb::ClusterMapReply { groups, ..Default::default() };
        (self.mean, self.balance) = (mean(&map), Balance::from_map(&map));
    }

    /// Creates a directory whose parent is on shard `parent`. `None` means that the parent is the root.
    fn mkdir(&mut self, parent: Option<ShardId>, spread: bool) -> ShardId {
        let inode = |shard| InodeId::new(InodeType::Directory, shard, 1);
        let full = parent.is_some_and(|shard| has_enough(self.weights[usize::from(shard.0)], self.mean));
        let shard = match parent {
            Some(shard) if !full && !spread => {
                self.alone += 1;
                shard
            }
            parent => {
                let placing = if spread { Placing::Spreads } else { Placing::Leaves };
                let parent = parent.map_or(InodeId::ROOT, inode);
                let chosen = self.balance.choose(parent, placing, self.turn).unwrap();
                self.turn += 1;
                self.balance.add(chosen, 1);
                chosen
            }
        };
        self.weights[usize::from(shard.0)] += 1;
        self.made += 1;
        if self.made.is_multiple_of(MAP_UPDATE_INTERVAL) {
            self.refresh_map();
        }
        shard
    }

    /// Returns the ratio of the fullest shard's weight to the mean, and the percentage of directories that a
    /// shard created without the coordinator.
    fn result(&self, what: &str) -> (f64, u64) {
        let fullest = *self.weights.iter().max().unwrap() as f64;
        let uneven = fullest * f64::from(SHARDS) / self.made as f64;
        let alone = 100 * self.alone / self.made;
        let used = self.weights.iter().filter(|weight| **weight > 0).count();
        println!("{what}: {uneven:.3} times the mean, {alone} % made alone, {used} shards");
        (uneven, alone)
    }
}

#[test]
fn source_tree_stays_on_one_shard() {
    let mut cluster = Cluster::new();
    let top = cluster.mkdir(None, false);
    for _ in 0..6000 {
        assert_eq!(cluster.mkdir(Some(top), false), top);
    }
}

/// 27,000 directories a day: hours in days in months, and more below.
#[test]
fn date_partitioned_tree_is_balanced() {
    let mut cluster = Cluster::new();
    let top = cluster.mkdir(None, false);
    'full: loop {
        let month = cluster.mkdir(Some(top), false);
        for _ in 0..30 {
            let day = cluster.mkdir(Some(month), false);
            for _ in 0..24 {
                let hour = cluster.mkdir(Some(day), false);
                for _ in 0..27_000 / 24 {
                    cluster.mkdir(Some(hour), false);
                }
            }
            if cluster.made >= TOTAL_DIRECTORIES {
                break 'full;
            }
        }
    }
    let (uneven, alone) = cluster.result("by date");
    assert!(uneven <= 1.3 && alone >= 80, "{uneven}, {alone} %");
}

/// The slowest case: nearly all directories are placed on other shards. Each shard still gets only a limited
/// number.
#[test]
fn million_subdirectories_do_not_overload_one_shard() {
    let mut cluster = Cluster::new();
    let top = cluster.mkdir(None, false);
    for _ in 0..TOTAL_DIRECTORIES / 10 {
        cluster.mkdir(Some(top), false);
    }
    cluster.result("in one directory");
    let fullest = cluster.weights.iter().max().unwrap();
    assert!(*fullest <= 50_000, "{fullest}");
}

/// Simulates a thousand home directories that grow at the same rate. A new directory goes either below the
/// newest one or below a random one.
fn homes(spread: bool) -> (f64, u64) {
    let mut cluster = Cluster::new();
    let above = cluster.mkdir(None, false);
    let mut homes: Vec<Vec<ShardId>> = (0..1000).map(|_| vec![cluster.mkdir(Some(above), spread)]).collect();
    let mut random = 1u64;
    while cluster.made < TOTAL_DIRECTORIES {
        for home in &mut homes {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let any = usize::try_from((random >> 33) % home.len() as u64).unwrap();
            let at = if (random >> 8) % 10 < 7 { any } else { home.len() - 1 };
            home.push(cluster.mkdir(Some(home[at]), false));
        }
    }
    cluster.result(if spread { "homes that spread" } else { "homes" })
}

#[test]
#[ignore = "in the full suite"]
fn thousand_home_directories_are_balanced() {
    let (uneven, alone) = homes(true);
    assert!(uneven <= 1.1 && alone >= 95, "{uneven}, {alone} %");
    let (uneven, alone) = homes(false);
    assert!(uneven <= 1.3 && alone >= 30, "{uneven}, {alone} %");
}

#[test]
fn subdirectories_spread_when_parent_enables_it() {
    for (spread, shards) in [(false, 1), (true, 16)] {
        let mut cluster = Cluster::new();
        let above = cluster.mkdir(None, false);
        let mut own: Vec<ShardId> = (0..16).map(|_| cluster.mkdir(Some(above), spread)).collect();
        own.sort_unstable();
        own.dedup();
        assert_eq!(own.len(), shards);
    }
}

#[test]
fn available_shards_are_chosen_round_robin() {
    let place = |group, alive| pb::GroupPlace { group, alive, ..Default::default() };
    let groups = vec![place(3, true), place(4, false), place(5, true), place(255, true), place(256, true)];
    let balance = Balance::from_map(&pb::ClusterMapReply { groups, ..Default::default() });
    let choose = |parent, placing, turn| balance.choose(parent, placing, turn).map(|shard| shard.0);
    let inside = InodeId::new(InodeType::Directory, ShardId(4), 1);
    for (turn, shard) in [(0, 3), (1, 5), (2, 255), (3, 3)] {
        assert_eq!(choose(InodeId::ROOT, Placing::Unknown, turn), Some(shard));
        assert_eq!(choose(inside, Placing::Spreads, turn), Some(shard));
        assert_eq!(choose(inside, Placing::Unknown, turn), Some(4), "its name waits for that shard, too");
    }
    assert!(choose(inside, Placing::Leaves, 0).is_some_and(|shard| [3, 5, 255].contains(&shard)));
    assert_eq!(Balance::default().choose(InodeId::ROOT, Placing::Unknown, 0), None);
}
