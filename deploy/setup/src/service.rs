//! The services that a host can run: their names, ports and units.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostService {
    Shuckle,
    Shard,
    Crossdir,
    Blockd,
    Janitor,
    /// All the other services in one process.
    Host,
}

impl HostService {
    /// The services of a host with one process for each, in the order in which they start.
    pub const SEPARATE: [HostService; 5] = [
        HostService::Shuckle,
        HostService::Shard,
        HostService::Crossdir,
        HostService::Blockd,
        HostService::Janitor,
    ];

    /// Returns the name of the service's settings file, without the extension.
    pub fn name(self) -> &'static str {
        match self {
            HostService::Shuckle => "shuckle",
            HostService::Shard => "shard",
            HostService::Crossdir => "crossdir",
            HostService::Blockd => "blockd",
            HostService::Janitor => "janitor",
            HostService::Host => "host",
        }
    }

    pub fn program(self) -> String {
        format!("eggs-{}", self.name())
    }

    pub fn unit(self) -> String {
        format!("{}.service", self.program())
    }

    /// Returns the port at which other hosts reach the service.
    pub fn port(self) -> u16 {
        match self {
            HostService::Shuckle | HostService::Host => 5000,
            HostService::Shard => 5001,
            HostService::Crossdir => 5002,
            HostService::Blockd => 5003,
            HostService::Janitor => 5005,
        }
    }

    /// Returns the service's unit file as shipped in the package.
    pub fn packaged_unit(self) -> &'static str {
        match self {
            HostService::Shuckle => include_str!("../../systemd/eggs-shuckle.service"),
            HostService::Shard => include_str!("../../systemd/eggs-shard.service"),
            HostService::Crossdir => include_str!("../../systemd/eggs-crossdir.service"),
            HostService::Blockd => include_str!("../../systemd/eggs-blockd.service"),
            HostService::Janitor => include_str!("../../systemd/eggs-janitor.service"),
            HostService::Host => include_str!("../../systemd/eggs-host.service"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_stops_before_every_service_of_its_host() {
        let unit = include_str!("../../systemd/eggs-mount@.service");
        let lists = unit.lines().filter_map(|line| line.strip_prefix("After="));
        let after: Vec<&str> = lists.flat_map(str::split_whitespace).collect();
        for service in HostService::SEPARATE.into_iter().chain([HostService::Host]) {
            assert!(after.contains(&service.unit().as_str()), "{}", service.unit());
        }
    }
}
