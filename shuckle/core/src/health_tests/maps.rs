//! Tests that callers share one map, and that each gets the part that it needs (RG-32).

use eggs_proto::{Message, flags};

use super::*;

/// How often a client renews its routes, in seconds.
const RENEWS_EVERY: usize = 5;

/// Returns the encoded size of the map reply in bytes.
fn length(map: pb::ClusterMapReply) -> usize {
    pb::RegistryReply { header: None, result: Some(Reply::Map(map)) }.encoded_len()
}

impl TestRegistry {
    fn ask(&mut self, op: pb::ClusterMap) -> pb::ClusterMapReply {
        match self.request(&Op::Map(op)) {
            Reply::Map(map) => map,
            other => panic!("{other:?}"),
        }
    }

    fn routes(&mut self, known_version: u64) -> pb::ClusterMapReply {
        self.ask(pb::ClusterMap { known_version, routes_only: true, ..Default::default() })
    }

    /// Sends the heartbeats of one host that runs all services. All reported figures depend on `n`.
    fn busy(&mut self, n: u64) {
        self.beat();
        let mut shards = Beat::new(10, StoreShard, "a").led(&(0..256).collect::<Vec<_>>(), 1, &[10]);
        for led in &mut shards.0.led {
            (led.applied_index, led.log_bytes, led.weight) = (n, n, n);
        }
        self.ok(&shards.op());
        let fuller =
            |id| pb::BlockServiceReport { used_bytes: n, available_bytes: 1000 - n, blocks: n, ..report(id) };
        self.ok(&disks("b:1", (1..=8).map(fuller).collect()));
        let task = pb::JanitorTask {
            kind: pb::JanitorTaskKind::JanitorTaskScrub.into(),
            bytes_done: n,
            ..Default::default()
        };
        let host = "j".into();
        let address = "j:1".into();
        self.ok(&Op::RegisterJanitor(pb::RegisterJanitor {
            boot: 1,
            host,
            address,
            tasks: vec![task],
            ..Default::default()
        }));
    }

    /// Creates a registry whose leader is no longer new.
    fn settled() -> TestRegistry {
        let mut registry = TestRegistry::new(Duration::ZERO);
        registry.whole();
        registry.pass(STALE_AFTER);
        registry.busy(1);
        registry
    }
}

#[test]
fn two_thousand_clients_share_few_map_builds_and_get_unchanged_replies() {
    const CLIENTS: usize = 2000;
    const SECONDS: usize = 20;
    let mut registry = TestRegistry::settled();
    let mut versions: Vec<u64> = (0..CLIENTS).map(|_| registry.routes(0).version).collect();
    assert_eq!(registry.health.map_builds(), 1);
    let logged = registry.logged;
    let per_second = CLIENTS / RENEWS_EVERY;
    let mut bytes = 0;
    for request in 0..SECONDS * per_second {
        if request % (per_second / 10) == 0 {
            registry.busy(2 + (request * 10 / per_second) as u64);
        }
        registry.pass(Duration::from_secs(1) / per_second as u32);
        let client = request % CLIENTS;
        let answer = registry.routes(versions[client]);
        assert!(answer.unchanged, "request {request}");
        (versions[client], bytes) = (answer.version, bytes + length(answer));
        // Each client is a mount, too.
        let mount = pb::Mount {
            started_at: 1,
            host: format!("h{client}"),
            mountpoint: "/m".into(),
            ..Default::default()
        };
        registry.ok(&Op::RegisterMount(pb::RegisterMount { mount: Some(mount), has_ended: false }));
    }
    let requests = SECONDS * per_second;
    let builds = registry.health.map_builds() as usize;
    println!(
        "{requests} requests: {builds} builds, {bytes} bytes; a whole map has {}",
        length(registry.map())
    );
    assert!(builds <= 5 * SECONDS + 1 && bytes <= 32 * requests);
    assert_eq!(registry.logged, logged);
}

#[test]
fn older_clients_share_a_map_build_until_the_next_heartbeat() {
    let mut registry = TestRegistry::settled();
    for n in 2..5 {
        registry.busy(n);
        let builds = registry.health.map_builds();
        for _ in 0..20 {
            registry.pass(Duration::from_millis(1));
            let map = registry.ask(pb::ClusterMap::default());
            assert_eq!(pb::ClusterMapReply { version: 0, ..map }, registry.map());
        }
        assert_eq!(registry.health.map_builds(), builds + 1);
    }
}

#[test]
fn daemons_get_a_new_map_only_when_figures_change() {
    let mut registry = TestRegistry::settled();
    let watch = pb::ClusterMap {
        known_version: registry.ask(pb::ClusterMap::default()).version,
        ..Default::default()
    };
    for (n, is_same) in [(1, true), (2, false)] {
        registry.pass(Duration::from_secs(1));
        registry.busy(n);
        assert_eq!(registry.ask(watch).unchanged, is_same);
    }
    // Both replies, with and without keys, come from one build of the map (RG-8).
    let key = |map: pb::ClusterMapReply| map.block_services[2].key.clone();
    assert_eq!(key(registry.ask(pb::ClusterMap { with_keys: true, ..watch })), report(3).key);
    assert!(key(registry.ask(watch)).is_empty());
}

#[test]
fn routes_version_changes_with_everything_clients_use() {
    let changes: [fn(&mut TestRegistry); 5] = [
        |registry| registry.ok(&set_flags(&[1], flags::NO_READ)),
        |registry| registry.ok(&disks("b:2", vec![report(1)])),
        |registry| registry.ok(&Beat::new(11, StoreShard, "b").op()),
        |registry| drop(apply(&mut registry.table, 1, Command::RaiseLevel(pb::RaiseLevel { level: LEVEL }))),
        |registry| registry.pass(STALE_AFTER),
    ];
    for (n, change) in changes.into_iter().enumerate() {
        let mut registry = TestRegistry::settled();
        let version = registry.routes(0).version;
        change(&mut registry);
        registry.pass(Duration::from_secs(1));
        assert!(!registry.routes(version).unchanged, "change {n}");
    }
}
