//! Tests buckets that several hosts serve (RG-3).

use eggs_proto::limits::CLASS_CLOUD;

use super::*;
use crate::safety::Safety;

fn serves(host: &str, path: &str) -> Op {
    let storage_class = CLASS_CLOUD.into();
    let failure_domain = "cloud".to_owned();
    let bucket =
        pb::BlockServiceReport { storage_class, failure_domain, path: path.into(), blocks: 1, ..report(50) };
    disks(&format!("{host}:2"), vec![bucket])
}

#[test]
fn a_copy_of_a_bucket_is_refused_while_the_original_is_served() {
    let mut registry = TestRegistry::counting();
    registry.ok(&serves("a", "s3://old"));
    registry.ok(&serves("b", "s3://old"));
    for host in ["a", "c"] {
        registry.refused(&serves(host, "s3://new"), RegistryError::Conflict, "is a copy of s3://old");
    }
    for host in ["a", "b"] {
        let Op::RegisterBlockServices(mut down) = serves(host, "s3://old") else { unreachable!() };
        down.block_services[0].problem = "it does not answer".to_owned();
        registry.ok(&Op::RegisterBlockServices(down));
    }
    registry.refused(&serves("c", "s3://new"), RegistryError::Conflict, "is a copy of s3://old");
    registry.restart(STALE_AFTER);
    registry.refused(&serves("c", "s3://new"), RegistryError::Conflict, "is a copy of s3://old");
    registry.pass(2 * STALE_AFTER);
    registry.ok(&serves("c", "s3://new"));
    registry.refused(&serves("a", "s3://old"), RegistryError::Conflict, "is a copy of s3://new");
}

#[test]
fn no_host_is_spare_while_only_one_serves_a_bucket() {
    let mut registry = TestRegistry::counting();
    for (host, spare) in [("a", 0), ("b", 1)] {
        registry.ok(&serves(host, "s3://b"));
        registry.count(1, Some(safety::counts(&[2, 2, 2], &[])));
        assert_eq!(Safety::of(&registry.map()).spare.unwrap().hosts, spare);
    }
}
