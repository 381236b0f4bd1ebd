//! Tests for connecting to a bucket: over a slow link, with a profile, and with a custom certificate.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_testkit::{Fault, Software};
use eggs_tests::{Ctl, TOO_LONG, Up, bytes, reserve_port, run, runtime, scratch, until_upgraded};

use super::export::until_complete;
use super::{Cloud, assert_no_secret, write};

/// Returns a counter for the peak number of concurrent uploads. The files must have `size` bytes and numeric
/// names.
fn watch_uploads(cloud: &Arc<Cloud>, size: u64) -> Arc<AtomicU64> {
    let most = Arc::new(AtomicU64::new(0));
    let watched = Arc::downgrade(cloud);
    let seen = Arc::clone(&most);
    let mut begun = 0_u64;
    cloud.proxy.set_rule(move |asked| {
        if asked.method == "PUT" && asked.target.ends_with(|c: char| c.is_ascii_digit()) {
            begun += 1;
            let ended = watched.upgrade().map_or(begun, |cloud| cloud.proxy.bytes_up() / size);
            seen.fetch_max(begun.saturating_sub(ended), Relaxed);
        }
        Fault::None
    });
    most
}

/// Uploads that all share the link appear stalled and are retried. With this timeout, ten uploads start
/// together, and each one that finishes allows at most two more. At most 21 are therefore in flight, even if
/// the machine stalls.
#[test]
fn sync_and_export_upload_data_once_over_a_slow_link() {
    const TIMEOUT: &str = "--cloud-timeout=30s";
    const FILES: u64 = 32;
    const SIZE: u64 = 200_000;
    let cloud = Arc::new(Cloud::start(Software::Garage));
    let (up, ctl) = cloud.up_with(&[TIMEOUT], &[]);
    for n in 0..FILES {
        write(&cloud.path(&format!("tree/{n}")), bytes(SIZE as usize, n));
    }
    ctl.ok("sync tree eggs:/data");
    cloud.proxy.set_rate(5_000_000 / 8);
    let at_once = watch_uploads(&cloud, SIZE);

    ctl.ok(&format!("sync {TIMEOUT} eggs:/data s3://eggs/synced"));
    let synced = cloud.proxy.bytes_up();
    ctl.ok("export add /data s3://eggs/exported");
    until_complete(&ctl);
    for (prefix, sent) in [("synced", synced), ("exported", cloud.proxy.bytes_up() - synced)] {
        cloud.assert_has(prefix, "tree");
        assert!(sent <= FILES * SIZE * 6 / 5, "{prefix}: {sent}");
    }
    assert!((1..=FILES * 3 / 4).contains(&at_once.load(Relaxed)), "{at_once:?} uploads at once");
    up.stop();
}

#[test]
fn credentials_and_ca_bundle_come_from_environment_then_profile() {
    let folder = scratch();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=s3 -keyout s3.key -out s3.crt \
                   -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    drop(run(Command::new("openssl").args(request.split(' ')).current_dir(&folder), b"", TOO_LONG).code(0));
    let gateway = reserve_port().to_string();
    let options = [
        "--closed",
        "--s3",
        &gateway,
        "--s3-tls-certificate",
        &path("s3.crt"),
        "--s3-tls-key",
        &path("s3.key"),
    ];
    let up = Up::start_with(&folder.path().join("data"), &options);
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl().with_secret(up.data().join("secret"));
    ctl.ok("mkdir /source /bucket");
    let key = ctl.run("s3 key add --json ann --role writer".split(' ')).code(0).json();
    let [id, secret] = ["access_key_id", "secret_access_key"].map(|name| key[name].as_str().unwrap());

    let keys = |secret| format!("aws_access_key_id = {id}\naws_secret_access_key = {secret}\n");
    let wrong = keys(eggs_testkit::BucketServer::SECRET);
    write(path(".aws/credentials").as_ref(), format!("[default]\n{}[wrong]\n{wrong}", keys(secret)));
    write(
        path(".aws/config").as_ref(),
        "[default]\nca_bundle = ~/s3.crt\n[profile wrong]\nca_bundle = ~/s3.crt",
    );
    let with = |ctl: &Ctl, name: &'static str, value: &str| ctl.with_variables(&[(name, value.to_owned())]);
    let unset = [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AWS_PROFILE",
        "AWS_DEFAULT_PROFILE",
        "AWS_CA_BUNDLE",
        "AWS_CONFIG_FILE",
        "AWS_SHARED_CREDENTIALS_FILE",
    ];
    let ctl = ctl.with_variables(&unset.map(|name| (name, String::new())));
    let ctl =
        ctl.with_variables(&[("HOME", path("")), ("AWS_ENDPOINT_URL_S3", format!("https://{gateway}"))]);
    let sync = "sync eggs:/source s3://bucket";
    ctl.ok(sync);
    assert_no_secret(&with(&ctl, "AWS_PROFILE", "wrong").refused(sync, &["SignatureDoesNotMatch"]).stderr);
    with(&ctl, "AWS_PROFILE", "absent").refused(sync, &["no credentials", "'absent'"]);
    with(&ctl, "AWS_CA_BUNDLE", &path("s3.key")).refused(sync, &["s3.key", "no PEM certificates"]);

    let ctl = with(&with(&ctl, "AWS_ACCESS_KEY_ID", id), "AWS_SECRET_ACCESS_KEY", secret);
    with(&ctl, "AWS_PROFILE", "wrong").ok(sync);
    with(&ctl, "AWS_CA_BUNDLE", &path("s3.crt")).ok(sync);
    let said = ctl.run(sync.split(' ')).code(1).stderr;
    assert!(said.contains("AWS_CA_BUNDLE"), "{said}");
    assert!(said.lines().count() <= 2, "an unknown issuer is not tried again: {said}");
    up.stop();
}
