//! Findings from the service probes: which services this machine cannot reach, their versions, and whether an
//! open cluster can be closed.

use std::collections::BTreeSet;

use eggs_proto::pb::ClusterMapReply;
use eggs_shuckle_core::Kind;
use eggs_shuckle_core::findings::Finding;

use super::advice::{OPEN, close_command};
use super::finding::{named, note, problem};
use super::probe::Probed;
use super::upgrade;
use crate::view::is_closed;

/// Returns the findings for the probe results. `shuckle` lists the registry addresses that were used, for the
/// suggested commands.
pub fn find(map: &ClusterMapReply, probed: &Probed, shuckle: &[String]) -> Vec<Finding> {
    let mut found = Vec::new();
    for (address, why) in &probed.silent {
        let what = format!("this machine cannot reach {address}: {why}");
        let advice =
            "open the port in firewalls between clients and hosts, and check --advertise of the service";
        found.push(problem(Kind::NotReached, what, advice));
    }
    let versions: BTreeSet<&str> = probed.versions.values().map(String::as_str).collect();
    if versions.len() > 1 {
        let of = |version: &str| {
            let at =
                probed.versions.iter().filter(|(_, is)| *is == version).map(|(address, _)| address.as_str());
            format!("{version} at {}", named(at))
        };
        let each: Vec<String> = versions.iter().map(|version| of(version)).collect();
        let what = format!("services run different versions: {}", each.join("; "));
        let advice = "finish the upgrade: until then the cluster has only the features of the oldest version";
        found.push(problem(Kind::MixedVersions, what, advice));
    }
    if !is_closed(map) {
        found.push(open(map, probed, shuckle));
    }
    found
}

fn open(map: &ClusterMapReply, probed: &Probed, shuckle: &[String]) -> Finding {
    if !upgrade::is_finished(map, probed) {
        let advice = "it can be closed once all hosts are upgraded and reachable: docs/operate/upgrade.md";
        return note(Kind::Open, OPEN.to_owned(), advice);
    }
    let add_user = format!("eggsctl user add NAME --role writer --shuckle {}", shuckle.join(","));
    let close = close_command(shuckle);
    let advice = format!(
        "create a login for each person and program, then close the cluster:\n  {add_user}\n  {close}"
    );
    note(Kind::Open, OPEN.to_owned(), advice).with_command(add_user)
}

#[cfg(test)]
mod tests {
    use eggs_proto::limits::LEVEL_PAST;
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn requiring_logins_is_advised_only_after_the_upgrade() {
        let advice = |level, probed: &Probed| {
            open(&ClusterMapReply { level, ..map() }, probed, &["a:5000".to_owned()]).advice
        };
        let mut probed = Probed::default();
        assert!(advice(LEVEL_PAST, &probed).contains("eggsctl close --shuckle a:5000"));
        assert!(!advice(0, &probed).contains("eggsctl close"), "a host that is down was not upgraded");
        probed.earlier.insert("b:5000".to_owned());
        assert!(!advice(LEVEL_PAST, &probed).contains("eggsctl close"));
    }

    #[test]
    fn unreachable_services_and_mixed_versions_are_found() {
        let kinds =
            |probed: &Probed| find(&map(), probed, &[]).iter().map(|found| found.kind).collect::<Vec<_>>();
        let mut probed = Probed::default();
        probed.versions.insert("a:5000".into(), "1".into());
        assert_eq!(kinds(&probed), [Kind::Open]);
        probed.versions.insert("b:5000".into(), "2".into());
        probed.silent.insert("c:5000".into(), "no answer".into());
        assert_eq!(kinds(&probed), [Kind::NotReached, Kind::MixedVersions, Kind::Open]);
    }
}
