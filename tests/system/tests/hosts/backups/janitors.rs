//! Three janitors erase garbage, and only one of them knows the backups (BK-2, JA-15).

use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, ClusterSecret, Options};
use eggs_daemon::Secret;
use eggs_daemon::clock::wall;
use eggs_proto::pb::change_backups::Change;
use eggs_proto::{ShardId, pb};
use eggs_tests::{Daemons, Layout, TOO_LONG, bytes, metric, runtime, scratch, stored_blocks, until};
use tokio::runtime::Runtime;

/// Janitor names. The first janitor is the one that gets chosen.
const JANITORS: [&str; 3] = ["janitor-a-patient", "janitor-b-patient", "janitor-c-patient"];
/// Number of directories. They are spread over the shards, so every janitor is responsible for some.
const DIRECTORIES: usize = 48;
const FILE_BYTES: usize = 5000;
/// Each directory has one file, which is stored as three copies.
const BLOCKS: usize = 3 * DIRECTORIES;
const HOLD: Duration = Duration::from_secs(1200);

struct Cluster {
    daemons: Daemons,
    /// A client that has the cluster secret.
    client: Client,
    runtime: Runtime,
}

impl Cluster {
    fn start(daemons: Daemons) -> Cluster {
        let secret = Some(ClusterSecret::new(Secret::load(&daemons.secret()).unwrap().to_bytes()));
        let options = Options { secret, ..Options::new(daemons.shuckle().to_string()) };
        let runtime = runtime();
        let client = runtime.block_on(Client::connect(options)).unwrap();
        let mut cluster = Cluster { daemons, client, runtime };
        for (before, name) in JANITORS.into_iter().enumerate() {
            cluster.daemons.launch(name);
            cluster.until_janitor("the janitors have their shares", |janitor| {
                janitor.members.iter().filter(|member| member.upkeep_share.is_some()).count() > before
            });
        }
        cluster
    }

    fn until_janitor(&self, what: &str, holds: impl Fn(&pb::JanitorInfo) -> bool) {
        let janitor = || self.runtime.block_on(self.client.cluster_map()).unwrap().janitor;
        until(what, TOO_LONG, || janitor().filter(&holds).map(drop));
    }

    /// Puts a hold on the newest backup, as a restore drill does. Returns the time at which the hold ends.
    fn hold(&self, time: Duration) -> u64 {
        let change = Change::HoldNs(time.as_nanos() as u64);
        self.runtime.block_on(self.client.change_backups(change)).unwrap().held_until
    }

    fn blocks(&self) -> usize {
        let on = |host: &str, number| stored_blocks(&self.daemons.disk(host, number)).len();
        (0..Layout::Single.disks()).map(|number| on("blockd-a", number) + on("blockd-b", number)).sum()
    }

    /// Returns the number of blocks that a 0.3.0 janitor would be allowed to erase.
    fn listed_without_horizon(&self) -> usize {
        let upkeep = Upkeep::new(&self.client);
        let op = pb::ListGarbage { with_loans: true, ..Default::default() };
        let list = |shard| self.runtime.block_on(upkeep.garbage_of_shard(shard, op)).unwrap().blocks.len();
        ShardId::all().map(list).sum()
    }
}

#[test]
fn janitors_share_erasing_but_keep_blocks_that_a_retained_backup_needs() {
    let folder = scratch();
    let mut cluster = Cluster::start(Daemons::start(&folder.path().join("cluster")));
    let ctl = cluster.daemons.ctl().with_secret(cluster.daemons.secret());
    ctl.ok("mkdir --spread /data");
    cluster.runtime.block_on(async {
        for n in 0..DIRECTORIES {
            cluster.client.make(format!("/data/{n}")).directory().await.unwrap();
            cluster.client.make(format!("/data/{n}/file")).file(bytes(FILE_BYTES, n as u64)).await.unwrap();
        }
    });
    ctl.back_up();
    let held_until = cluster.hold(HOLD);
    cluster.until_janitor("the hold is obeyed", |janitor| {
        janitor.backups.as_ref().is_some_and(|report| report.held_until == held_until)
    });

    ctl.ok("rm -r /data");
    ctl.ok("purge /data --yes");
    cluster.until_janitor("the other janitors have found garbage that waits", |janitor| {
        let reports = janitor.members.iter().filter_map(|member| member.upkeep.as_ref());
        reports.filter(|upkeep| upkeep.backups_wanted > 0).count() >= JANITORS.len() - 1
    });
    assert_eq!(cluster.listed_without_horizon(), 0);

    // The new process knows of no backup promise, and the other janitors still have the old process's
    // horizons.
    cluster.daemons.kill(JANITORS[0]);
    let restarted = wall();
    cluster.daemons.launch(JANITORS[0]);
    cluster.until_janitor("there are backups without the files", |janitor| {
        let places = janitor.backups.as_ref().map_or(&[][..], |report| &report.places);
        let is_new = |place: &pb::BackupPlace| place.since > restarted.0 && place.current_at != 0;
        janitor.members.len() == JANITORS.len() && !places.is_empty() && places.iter().all(is_new)
    });
    assert!(cluster.blocks() >= BLOCKS, "BK-2");

    cluster.hold(Duration::ZERO);
    until("the blocks are erased", TOO_LONG, || (cluster.blocks() == 0).then_some(()));
    let erased = |name| metric(cluster.daemons.address(name), "eggs_janitor_erased_blocks_total", "");
    until("each janitor has counted its part", TOO_LONG, || {
        JANITORS.into_iter().all(|name| erased(name) > 0.0).then_some(())
    });
    ctl.assert_clean();
}
