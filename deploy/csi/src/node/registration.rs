//! Registers this driver with the kubelet, which calls every socket that appears in its registration
//! directory.

use std::path::Path;
use std::sync::Arc;

use crate::grpc::GrpcRoutes;

#[derive(Clone, prost::Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    versions: Vec<String>,
}

#[derive(Clone, prost::Message)]
struct KubeletRegistrationStatus {
    #[prost(bool, tag = "1")]
    is_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// Returns the registration routes. `endpoint` is the socket of the node service, as the kubelet sees it.
pub(super) fn routes(driver: &str, endpoint: &Path) -> GrpcRoutes {
    let info = Arc::new(PluginInfo {
        kind: "CSIPlugin".to_owned(),
        name: driver.to_owned(),
        endpoint: endpoint.display().to_string(),
        versions: vec!["1.0.0".to_owned()],
    });
    GrpcRoutes::default()
        .with("/pluginregistration.Registration/GetInfo", &info, |info, (): ()| async move {
            Ok(PluginInfo::clone(&info))
        })
        .with(
            "/pluginregistration.Registration/NotifyRegistrationStatus",
            &info,
            |_, outcome: KubeletRegistrationStatus| async move {
                if outcome.is_registered {
                    tracing::info!("registered with the kubelet");
                } else {
                    tracing::error!(
                        error = outcome.error,
                        "the kubelet has not registered the driver, and will try again"
                    );
                }
                Ok(())
            },
        )
}
