//! Tests the library against a whole cluster that runs in this process.

use std::time::Duration;

use eggs_client::Client;
use eggs_embedded::{Cluster, Config};
use eggs_proto::GroupId;
use eggs_report::{Doctor, Error, Kind, ReplicaChange, Status, Wait};

eggs_testkit::isolate_process!();

#[tokio::test(flavor = "multi_thread")]
async fn status_doctor_and_waits_work_on_a_real_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let config = Config {
        data: folder.path().join("cluster"),
        listen: ([127, 0, 0, 1], eggs_testkit::reserve_port().port()).into(),
        disks: None,
        replicas: None,
        read_lease: false,
        janitor: None,
    };
    let cluster = Cluster::start(config).await.unwrap();
    let client = Client::connect(eggs_client::Options::new(cluster.address().to_string())).await.unwrap();

    let (map, is_healthy) = Wait::new(&client, Duration::from_secs(60)).until_healthy().await.unwrap();
    let status = Status::of(client.cluster_id(), &map);
    assert!(is_healthy && status.groups.is_complete() && status.reasons.is_empty(), "{status:?}");

    let diagnosis = Doctor::new(&client).run().await.unwrap();
    assert!(diagnosis.notes.iter().any(|note| note.kind == Kind::SingleReplica), "{diagnosis:?}");
    let janitor = diagnosis.problems.iter().find(|problem| problem.kind == Kind::NoJanitor).unwrap();
    let json = serde_json::to_value(janitor).unwrap();
    assert_eq!((&json["kind"], &json["about"]), (&"no_janitor".into(), &"janitor".into()));

    let host = &status.hosts[0].name;
    let removed = ReplicaChange::Remove(host).request(&client, &[GroupId(0)], true).await;
    assert!(matches!(removed, Err(Error::OnlyReplica(_))), "{removed:?}");
    let mut left = String::new();
    let wait = Wait::new(&client, Duration::from_secs(1)).on_progress(|words| words.clone_into(&mut left));
    assert!(matches!(wait.until_drained(host).await, Err(Error::TimedOut { .. })));
    assert!(left.contains("258 replicas"), "{left}");
    cluster.stop().await;
}
