//! The services that a host can run: their names, ports and units.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    Shuckle,
    Shard,
    Crossdir,
    Blockd,
    Janitor,
    /// All the other services in one process.
    Host,
}

impl Service {
    /// The services of a host with one process for each, in the order in which they start.
    pub const SEPARATE: [Service; 5] =
        [Service::Shuckle, Service::Shard, Service::Crossdir, Service::Blockd, Service::Janitor];

    /// Returns the name of the service's settings file, without the extension.
    pub fn name(self) -> &'static str {
        match self {
            Service::Shuckle => "shuckle",
            Service::Shard => "shard",
            Service::Crossdir => "crossdir",
            Service::Blockd => "blockd",
            Service::Janitor => "janitor",
            Service::Host => "host",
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
            Service::Shuckle | Service::Host => 5000,
            Service::Shard => 5001,
            Service::Crossdir => 5002,
            Service::Blockd => 5003,
            Service::Janitor => 5005,
        }
    }

    /// Returns the service's unit file as shipped in the package.
    pub fn packaged_unit(self) -> &'static str {
        match self {
            Service::Shuckle => include_str!("../../systemd/eggs-shuckle.service"),
            Service::Shard => include_str!("../../systemd/eggs-shard.service"),
            Service::Crossdir => include_str!("../../systemd/eggs-crossdir.service"),
            Service::Blockd => include_str!("../../systemd/eggs-blockd.service"),
            Service::Janitor => include_str!("../../systemd/eggs-janitor.service"),
            Service::Host => include_str!("../../systemd/eggs-host.service"),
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
        for service in Service::SEPARATE.into_iter().chain([Service::Host]) {
            assert!(after.contains(&service.unit().as_str()), "{}", service.unit());
        }
    }
}
