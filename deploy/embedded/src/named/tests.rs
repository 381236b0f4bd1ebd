//! Tests of the rules for named disks, on simulated file systems.

use eggs_blockd::DiskOwner;

use super::*;
use crate::manifest::{Manifest, NamedRow};

const OURS: ClusterId = ClusterId([1; 16]);

/// Returns a site with a file system mounted at `path`.
fn site(path: &str, found: SiteContents) -> Site {
    Site { path: path.into(), real: path.into(), mount: path.to_owned(), is_writable: true, found }
}

fn empty(path: &str) -> Site {
    site(path, SiteContents::Vacant)
}

fn unmounted(path: &str) -> Site {
    Site { mount: "/".to_owned(), ..empty(path) }
}

fn disk_of(cluster: ClusterId, path: &str, id: u64) -> Site {
    let disk = SurveyedDisk {
        id: BlockServiceId(id),
        class: CLASS_FLASH,
        domain: "disk-00".to_owned(),
        formatted_by: cluster,
        owner: DiskOwner { cluster, restores: 0 },
        has_backup: false,
        has_segments: false,
    };
    site(path, SiteContents::Disk(disk))
}

fn disk(path: &str, id: u64) -> Site {
    disk_of(OURS, path, id)
}

/// A cluster with the disks 1 at /a and 2 at /b.
fn manifest() -> Manifest {
    let row = |number: usize, path: &str| NamedRow {
        number,
        class: CLASS_FLASH,
        id: (number + 1).to_string(),
        mount: path.to_owned(),
        path: path.into(),
    };
    Manifest::new(1, 2).with_named(vec![row(0, "/a"), row(1, "/b")], false)
}

/// Applies the naming rules, and returns the resulting slots as text, or the error message.
fn named(manifest: &Manifest, sites: &[Site], given: &[Site], replaced: &[BlockServiceId]) -> String {
    let mut layout = ClusterLayout::remembered(Path::new("/data"), manifest);
    let given = given.iter().map(|site| Given { site: site.clone(), class: None }).collect::<Vec<_>>();
    let naming = Naming {
        layout: &mut layout,
        sites: sites.to_vec(),
        data: "/data".into(),
        cluster: Some(OURS),
        replaced,
    };
    if let Err(error) = naming.apply(&given) {
        return error.to_string();
    }
    let words = |named: &NamedDisk| match &named.state {
        NamedDiskState::Missing(_) => format!("{} Missing", named.path.display()),
        state => format!("{} {state:?}", named.path.display()),
    };
    layout.named.values().map(words).collect::<Vec<_>>().join(", ")
}

#[test]
fn moved_disks_are_tracked_and_new_ones_added() {
    let named = |sites: [Site; 2], given: &[Site]| named(&manifest(), &sites, given, &[]);
    let a = || disk("/a", 1);
    let b = || disk("/b", 2);
    assert_eq!(named([a(), b()], &[b(), empty("/c")]), "/a Present, /b Present, /c New");
    assert_eq!(named([disk("/a", 2), disk("/b", 1)], &[]), "/b Present, /a Present");
    assert_eq!(named([disk("/a", 2), unmounted("/b")], &[]), "/b Missing, /a Present");
    assert_eq!(named([unmounted("/a"), b()], &[disk("/c", 1)]), "/c Present, /b Present");
    assert_eq!(named([empty("/a"), b()], &[empty("/a"), disk("/c", 1)]), "/c Present, /b Present, /a New");
    let foreign = || disk_of(ClusterId([2; 16]), "/c", 9);
    for (given, refusal) in [
        (vec![empty("/c"), empty("/c")], "/c: it is given twice"),
        (vec![empty("/a/c")], "/a/c: /a is a disk, too"),
        (vec![empty("/data/c")], "/data/c: it is inside the data directory"),
        (vec![empty("/")], "/: the data directory must not be inside a disk's directory"),
        (vec![disk("/c", 2)], "/c: it is the same disk as /b"),
        (vec![foreign()], "/c: it is a disk of another cluster"),
        (vec![Site { is_writable: false, ..empty("/c") }], "/c: this user cannot write"),
    ] {
        let said = named([a(), b()], &given);
        assert!(said.starts_with(refusal), "{said}");
    }
    let said = named([unmounted("/a"), b()], &[unmounted("/a"), disk("/c", 1)]);
    assert!(said.starts_with("/a: its file system was mounted at /a"), "{said}");

    let restored = Manifest { restored: true, ..manifest() };
    assert_eq!(self::named(&restored, &[a(), b()], &[foreign()], &[]), "/a Present, /b Present, /c Foreign");
    let folders = Manifest::new(1, 1);
    assert_eq!(self::named(&folders, &[empty("/data/disks/00")], &[disk("/c", 7)], &[]), "/c Present");
}

#[test]
fn new_disk_requires_written_off_slot_and_mounted_file_system() {
    let free = manifest().with_free([0].into());
    let replaced = [BlockServiceId(1)];
    for (manifest, is_given, replaced, if_mounted, if_not) in [
        (&manifest(), false, &[][..], "Missing", "Missing"),
        (&manifest(), true, &[], "Missing", "Missing"),
        (&manifest(), false, &replaced, "New", "Missing"),
        (&free, false, &[], "Retired", "Retired"),
        (&free, true, &[], "New", "Missing"),
    ] {
        for (site, state) in [(empty("/a"), if_mounted), (unmounted("/a"), if_not)] {
            let given = Vec::from_iter(is_given.then(|| site.clone()));
            let said = named(manifest, &[site, disk("/b", 2)], &given, replaced);
            assert_eq!(said, format!("/a {state}, /b Present"), "{is_given} {replaced:?}");
        }
    }
    let both = [disk("/a", 1), disk("/b", 2)];
    assert_eq!(named(&free, &both, &[], &replaced), "/a Present, /b Present", "it has come back");
}

#[test]
fn disk_path_parses_optional_storage_class() {
    for (text, path, storage_class) in
        [("/mnt/a", "/mnt/a", None), ("a:hdd", "a", Some(2)), ("a:b/", "a:b", None)]
    {
        let disk: DiskPath = text.parse().unwrap();
        assert_eq!(disk, DiskPath { path: path.into(), storage_class });
        assert_eq!(disk.to_string().parse(), Ok(disk));
    }
    for wrong in ["", "/a:TAPE", "/a:CLOUD", "/a,/b", "~/a"] {
        assert!(wrong.parse::<DiskPath>().is_err(), "{wrong}");
    }
}
