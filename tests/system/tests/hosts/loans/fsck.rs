//! Checks that fsck repairs incorrect shared references (loans), and ignores those that merely change while
//! it runs.

use eggs_proto::pb;
use eggs_tests::{Vandal, bytes, rounds, until};

use super::{Cluster, LIMIT, MIB, lose_loan};

#[test]
fn fsck_restores_missing_shared_data_references_and_releases_stale_ones() {
    let mut cluster = Cluster::start();
    let ctl = cluster.ctl.clone();
    cluster.put("/a/source", bytes(2 * MIB, 1));
    cluster.copy("/a/source", "/b/copy");
    cluster.put("/c/plain", Vec::new());
    let [lender, borrower, plain] = ["/a/source", "/b/copy", "/c/plain"].map(|path| cluster.inode(path));
    cluster.runtime.block_on(async {
        lose_loan(&cluster.client, lender, borrower).await;
        let late = pb::Lend { loans: vec![pb::Loan { lender: lender.0, borrower: plain.0 }] };
        Vandal::new(&cluster.up, &cluster.client).step(lender.shard(), pb::write_op::Op::Lend(late)).await;
    });
    let report = ctl.run(["fsck", "--json"]).code(1).json();
    assert!(report["loans_restored"] == 1 && report["loans_returned"] == 1, "{report}");
    assert_eq!(report["findings"].as_array().unwrap().len(), 1, "{report}");
    assert!(cluster.purge("/a/source").contains("remain stored"));
    ctl.assert_clean();
    cluster.check();

    cluster.runtime.block_on(lose_loan(&cluster.client, lender, borrower));
    let said = ctl.run(["fsck"]).code(1).text();
    assert!(
        said.contains(&format!("file {borrower} shares data from {lender}, which no longer exists")),
        "{said}"
    );
    cluster.leaves_nothing();
}

#[test]
fn fsck_ignores_shared_data_references_that_change_during_the_check() {
    let mut cluster = Cluster::start();
    let ctl = cluster.ctl.clone();
    // fsck checks the shards in order, so it reaches these directories at different times.
    ctl.ok("mkdir --spread /c/far");
    let directories = (0..120).map(|n| format!("/c/far/{n}")).collect::<Vec<_>>();
    ctl.ok(&format!("mkdir {}", directories.join(" ")));
    cluster.put("/a/f", bytes(2 * MIB, 1));
    let far = format!("{}/f", directories[119]);
    let checks = std::thread::spawn(move || {
        (0..rounds(5)).for_each(|_| assert_eq!(ctl.assert_clean()["loans_restored"], 0));
    });
    until("fsck has ended", rounds(5) * LIMIT, || {
        for (from, to) in [("/a/f", &far[..]), (&far[..], "/b/f")] {
            cluster.change(from, to, 5000, b"changed");
        }
        cluster.purge("/b/f");
        cluster.purge(&far);
        checks.is_finished().then_some(())
    });
    checks.join().unwrap();
    cluster.leaves_nothing();
}
