//! Features that web applications need: CORS, form uploads, virtual-hosted buckets and public objects. The
//! tests themselves are in `browsers.py`.

use super::{Cluster, beside, passes};

#[test]
fn cross_origin_pages_can_upload_and_read() {
    let options = [
        "--s3-cors-origin=http://app.test:*,https://*.example.test",
        "--s3-domain=s3.test",
        "--s3-anonymous-no-list",
    ];
    let cluster = Cluster::start_with(&options, &[]);
    passes(cluster.pytest().arg(beside("browsers.py")));
    cluster.ctl.assert_clean();
}
