//! Tests of the behaviour that the gateway adds to `s3s` and to the cluster. The tests themselves are in the
//! Python files named here.

use eggs_tests::{TOO_LONG, program, reserve_port, run};

use super::{Cluster, beside, passes};

fn run_guard(scheme: &str, options: &[&str]) {
    const CERTIFICATE: &str = "req -x509 -newkey rsa:2048 -nodes -subj /CN=eggs -addext subjectAltName=IP:127.0.0.1 \
                               -keyout key.pem -out certificate.pem";
    let cluster = Cluster::start();
    let address = reserve_port();
    let mut openssl = cluster.client("openssl");
    let mut pytest = cluster.pytest();
    passes(openssl.args(CERTIFICATE.split(' ')));
    let gateway = cluster.gateway(address, options);
    let metrics = |line: &str| Some(line.split_once(" metrics=")?.1.split(' ').next()?.to_owned());
    pytest.env("METRICS_URL", format!("http://{}/metrics", gateway.wait_for("ready", TOO_LONG, metrics)));
    pytest.env("AWS_ENDPOINT_URL", format!("{scheme}://{address}"));
    passes(pytest.env("AWS_CA_BUNDLE", cluster.path("certificate.pem")).arg(beside("guard.py")));
}

/// S3-1, S3-4, S3-5.
#[test]
fn bad_requests_change_nothing_and_use_few_resources() {
    run_guard("http", &["--memory=64"]);
}

#[test]
fn bad_requests_change_nothing_over_tls_1_2() {
    run_guard("https", &["--tls-certificate=certificate.pem", "--tls-key=key.pem"]);
}

#[test]
fn directories_are_created_and_removed_with_their_keys() {
    let cluster = Cluster::start();
    let mut pytest = cluster.pytest();
    passes(pytest.arg(beside("paths.py")));
    cluster.ctl.assert_clean();
}

#[test]
fn plain_http_beyond_loopback_requires_a_flag() {
    run(program("eggs-s3").arg("--listen=0.0.0.0:0"), b"", TOO_LONG)
        .code(1)
        .says(&["certificate", "--plain"]);
}
