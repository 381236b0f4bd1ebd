//! The configuration of `s3s`, for both passes of a request. Several of its defaults would refuse requests
//! that the gateway accepts.

use std::sync::Arc;

use eggs_s3_core::guard::MAY_BE_UNSIGNED;
use s3s::config::{S3Config, StaticConfigProvider};

pub fn of_s3s() -> Arc<StaticConfigProvider> {
    let mut config = S3Config::default();
    // Presigned URLs may use SigV2. The guard refuses SigV2 in a header.
    config.enable_sig_v2 = true;
    config.unsigned_amz_header_allowlist = MAY_BE_UNSIGNED.map(str::to_owned).into();
    // Every body passes through the custom route of `signature`, and the operations limit its size.
    config.custom_route_max_body_size = None;
    config.put_object_max_size = None;
    // An upload without `Content-Length` must fail, as in S3, instead of storing an empty object.
    config.normalize_content_length = false;
    // The parameter `x-id` must not select the operation, because SigV2 does not sign it, and because
    // `rewrite` recognises an XML body by the other parameters.
    config.operation_id_routing = false;
    Arc::new(StaticConfigProvider::new(Arc::new(config)))
}
