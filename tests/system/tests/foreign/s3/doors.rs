//! Checks that a file looks the same through every interface: a mount, `eggsctl`, S3, the REST API of a
//! cache, and the dashboard (ADR 0059).
//!
//! `doors.py` defines the interfaces, and `properties.py` the properties that they should show. `versions.py`
//! and `copies.py` are the test tables.

use std::path::Path;

use eggs_proto::Time;
use eggs_proto::properties::Property;
use eggs_testkit::{BucketServer, Software};
use eggs_tests::{
    MountedDirectory, Process, Readiness, TOO_LONG, Up, assert_same_shown, read_trees, runtime, scratch,
    write_private,
};

use super::beside_minio::add_minio;
use super::{Cluster, SUITE_TOO_LONG, beside, passes};

/// Lists the rows of all properties. The `match` does not compile while one is missing.
macro_rules! rows {
    ($($property:ident => $rows:literal,)*) => {
        [$(Property::$property),*].map(|property| match property {
            $(Property::$property => $rows),*
        })
    };
}

/// Returns the rows that `properties.py` must have.
fn property_rows() -> String {
    let rows = rows! {
        Owner => "owner,group",
        Mode => "mode,setuid,setgid",
        Acl => "acl,default acl",
        Label => "label",
        Xattr => "xattrs",
        Tags => "tags",
        Times => "mtime,last modified",
        Note => "etag,checksum,type,headers,metadata,source etag",
        Capabilities => "capabilities",
        Internal => "internal",
    };
    rows.join(",")
}

/// Mounts the cluster without attribute caching, so that changes made through another interface show
/// immediately.
fn mount(cluster: &Cluster) -> MountedDirectory {
    std::fs::create_dir(cluster.path("mount")).unwrap();
    let mountpoint = cluster.path("mount").canonicalize().unwrap();
    let mut command = cluster.ctl.command(["mount", "--foreground", "--meta-ttl=0", "--cache-dir"]);
    command.arg(cluster.path("mount.cache")).arg(&mountpoint);
    MountedDirectory::start_program(&mut command, &mountpoint, Readiness::Printed, SUITE_TOO_LONG)
}

/// Runs the test table in `file`, passing `variables` to the script. Returns the cluster, which contains the
/// files of all table cells.
fn run_table(file: &str, variables: &[(&str, &Path)]) -> Cluster {
    let folder = scratch();
    let minio = BucketServer::start(Software::Minio, folder.path());
    let cluster = Cluster::start_with(&["--export-interval=1s"], &minio.variables(minio.address()));
    let mount = mount(&cluster);

    let mut serve = cluster.ctl.command(["cache", "serve", "--listen=127.0.0.1:0"]);
    let cache = Process::spawn("cache", serve.env("EGGS_CACHE_DIR", cluster.path("rest.cache")));
    let url = cache.wait_for("its address", TOO_LONG, |line| {
        Some(format!("http://{}", line.strip_prefix("serving the cache at ")?))
    });

    let mut pytest = cluster.pytest();
    add_minio(&mut pytest, &minio);
    pytest.env("REST_URL", url).env("PROPERTY_ROWS", property_rows());
    pytest.env("EGGS_CACHE_DIR", cluster.path("no-cache")).envs(variables.iter().copied());
    passes(pytest.arg("--disable-warnings").arg(beside(file)));
    mount.stop();
    cluster.ctl.assert_clean();
    cluster
}

/// Asserts that a restore from a backup also preserves every property.
fn assert_restore_has_all(up: Up) {
    let tree =
        |up: &Up| runtime().block_on(async { read_trees(&up.client().await.at(Time::ZERO), &["/"]).await });
    let expected = tree(&up);
    let data = up.data().to_owned();
    up.lose_stores_and_restore();
    let up = Up::start(&data);
    assert_same_shown(&expected, &tree(&up));
    up.stop();
}

#[test]
fn file_is_written_changed_and_read_through_every_interface() {
    run_table("versions.py", &[]);
}

#[test]
fn every_copy_method_preserves_every_property() {
    let folder = scratch();
    let second = Up::start(&folder.path().join("data"));
    let login = folder.path().join("login");
    write_private(&login, &second.ctl().add_user("copier", "admin"));
    let cluster = run_table("copies.py", &[("SECOND_LOGIN", &login)]);
    second.stop();
    assert_restore_has_all(cluster.up);
}
