//! The identity service, which the controller and the node plugin both have.

use std::sync::Arc;

use crate::grpc::GrpcRoutes;
use crate::pb;
use crate::pb::plugin_capability::{self, service, volume_expansion};

pub const DRIVER_NAME: &str = "csi.eggsfs";
/// The CSI limit on the length of a driver name.
const DRIVER_NAME_BYTES_MAX: usize = 63;

/// The flag that names the driver.
#[derive(Debug, Clone, clap::Args)]
pub struct DriverArgs {
    /// The name of the driver in Kubernetes. Each EggsFS cluster needs its own
    #[arg(long, value_name = "NAME", default_value = DRIVER_NAME, value_parser = driver_name)]
    pub driver_name: String,
}

fn driver_name(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let has_plain_ends = text.starts_with(is_plain) && text.ends_with(is_plain);
    let is_valid = has_plain_ends && text.chars().all(|c| is_plain(c) || matches!(c, '.' | '-'));
    if is_valid && text.len() <= DRIVER_NAME_BYTES_MAX {
        return Ok(text.to_owned());
    }
    Err(format!("use up to {DRIVER_NAME_BYTES_MAX} lowercase letters and digits, with . and - between them"))
}

/// Returns the routes of the identity service. A probe always succeeds, because restarting the driver would
/// not fix a cluster outage.
pub fn routes(driver: &DriverArgs) -> GrpcRoutes {
    let name = Arc::new(driver.driver_name.clone());
    GrpcRoutes::default()
        .with("/csi.v1.Identity/GetPluginInfo", &name, |name, _: pb::GetPluginInfoRequest| async move {
            let vendor_version = eggs_daemon::VERSION.to_owned();
            Ok(pb::GetPluginInfoResponse { name: name.to_string(), vendor_version, ..Default::default() })
        })
        .with(
            "/csi.v1.Identity/GetPluginCapabilities",
            &name,
            |_, _: pb::GetPluginCapabilitiesRequest| async { Ok(capabilities()) },
        )
        .with("/csi.v1.Identity/Probe", &name, |_, _: pb::ProbeRequest| async {
            Ok(pb::ProbeResponse { ready: Some(true) })
        })
}

/// Returns the plugin capabilities. CSI requires the same reply from every process of a driver, whichever
/// services it provides.
fn capabilities() -> pb::GetPluginCapabilitiesResponse {
    let controller = plugin_capability::Service { r#type: service::Type::ControllerService.into() };
    let expansion = plugin_capability::VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
    let all =
        [plugin_capability::Type::Service(controller), plugin_capability::Type::VolumeExpansion(expansion)];
    let capabilities = all.map(|capability| pb::PluginCapability { r#type: Some(capability) });
    pb::GetPluginCapabilitiesResponse { capabilities: capabilities.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_name_must_be_valid_for_kubernetes() {
        for name in [DRIVER_NAME, "a", "second-site.csi.eggsfs"] {
            assert_eq!(driver_name(name).as_deref(), Ok(name));
        }
        for name in ["", "Eggs", ".eggs", "eggs-", "a/b", &"a".repeat(64)] {
            assert!(driver_name(name).is_err(), "{name}");
        }
    }
}
