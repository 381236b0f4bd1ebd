//! Command-line settings of `eggs-blockd`: its disks and their failure domain.

use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Parser};
use eggs_blockd_core::identity::failure_domain;
use eggs_cloud::Address;
use eggs_daemon::args::{ClusterArgs, CommonArgs, HostArgs, folder};
use eggs_proto::BlockServiceId;
use eggs_proto::limits::{CLASS_CLOUD, CLASS_FLASH, CLASS_HDD, CLASS_INLINE};

use crate::bucket::BucketKey;
use crate::disk::{DiskConfig, Vacant};

/// Serves the disks of a host to an EggsFS cluster
#[derive(Debug, Clone, Parser)]
#[command(name = "eggs-blockd", version)]
#[command(
    after_help = "eggs-blockd inspect DIR lists the blocks of a disk and says which are damaged or missing, without a cluster."
)]
#[command(mut_arg("listen", |arg| arg.required(false).default_value("127.0.0.1:5003")))]
pub struct BlockdArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub host: HostArgs,
    #[command(flatten)]
    pub disks: DisksArgs,
    #[command(flatten)]
    pub index: IndexArgs,
}

/// Memory settings for the disk indexes.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct IndexArgs {
    /// Memory for the indexes of all disks, such as 32G. This limits the number of blocks to 8 million per
    /// GiB, divided among the disks [default: half of the host's memory, and at least 2G for each disk]
    #[arg(long, value_name = "SIZE", value_parser = eggs_daemon::memory::size)]
    pub index_memory: Option<u64>,
}

impl IndexArgs {
    /// Sets the maximum number of blocks for each of `disks`. `all` is the total number of disks in this
    /// process.
    pub fn limit(self, mut disks: Vec<DiskConfig>, all: usize) -> Vec<DiskConfig> {
        let blocks_max = crate::limits::blocks_max(self.index_memory, all);
        for disk in &mut disks {
            disk.options.blocks_max = Some(blocks_max);
        }
        disks
    }
}

/// Lists the blocks of disks and names damaged and missing ones, without a cluster
#[derive(Debug, Clone, Parser)]
#[command(name = "eggs-blockd inspect")]
pub struct InspectArgs {
    /// The directory of a disk; can be repeated. The disk may be in use, and is not changed
    #[arg(required = true)]
    pub disks: Vec<PathBuf>,
}

/// The disks to serve.
#[derive(Debug, Clone, Args)]
pub struct DisksArgs {
    /// A disk: its directory and its storage class (HDD, FLASH or a number from 2), as in /disks/0:HDD. Can
    /// be repeated. An empty or missing directory becomes a new disk, unless the cluster remembers a disk
    /// there. In that case the disk counts as lost until it returns, for example by being mounted. A bucket
    /// can also be a disk: s3://bucket/prefix:CLOUD
    #[arg(long = "disk", value_name = "PATH:CLASS", required = true)]
    pub disk: Vec<DiskSpec>,

    /// The failure domain of these disks, such as a host or a rack. The blocks of a file are placed in
    /// different failure domains [default: the host's name, see --host]
    #[arg(long, value_name = "NAME", value_parser = domain)]
    pub failure_domain: Option<String>,

    /// The id of a permanently lost disk, so that a new one can take its place immediately. Can be repeated,
    /// and can stay in the settings, since it has no effect on the new disk. `eggsctl disk forget` does the
    /// same once a disk's blocks have been rebuilt elsewhere
    #[arg(long, value_name = "ID")]
    pub replaced: Vec<BlockServiceId>,

    /// Never format a directory: a missing disk, such as one that is not mounted, is reported as lost
    #[arg(long)]
    pub no_format: bool,

    #[command(flatten)]
    pub cloud: eggs_cloud::Settings,
}

/// The parsed value of one `--disk` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSpec {
    pub path: PathBuf,
    pub storage_class: u8,
}

impl FromStr for DiskSpec {
    type Err = String;
    fn from_str(text: &str) -> Result<DiskSpec, String> {
        if text.contains("://") {
            return Ok(DiskSpec { path: bucket(text)?.to_string().into(), storage_class: CLASS_CLOUD });
        }
        let (path, class) = text
            .rsplit_once(':')
            .filter(|(path, _)| !path.is_empty())
            .ok_or("PATH:CLASS is expected, as in /disks/0:HDD")?;
        Ok(DiskSpec { path: folder(path.into())?, storage_class: storage_class(class)? })
    }
}

impl DiskSpec {
    fn address(&self) -> Option<Address> {
        self.path.to_str()?.parse().ok()
    }
}

/// Parses `s3://bucket/prefix:CLOUD`.
///
/// # Errors
/// Returns a human-readable description of the expected format.
pub fn bucket(text: &str) -> Result<Address, String> {
    let found = text.rsplit_once(':').filter(|(_, class)| class.eq_ignore_ascii_case("CLOUD"));
    found.ok_or("a bucket must have the class CLOUD, as in s3://bucket/prefix:CLOUD")?.0.parse()
}

/// Opens these buckets with credentials from the environment.
///
/// # Errors
/// Returns a human-readable message that says which credentials are missing, or why the encryption key is
/// invalid.
pub fn open_buckets(
    addresses: &[Address],
    settings: &eggs_cloud::Settings,
) -> Result<Vec<eggs_cloud::Bucket>, String> {
    if !addresses.is_empty() {
        BucketKey::from_environment()?;
    }
    let open = |(index, address): (usize, &Address)| {
        if addresses[..index].contains(address) {
            Err(format!("{address}: it is given twice"))
        } else {
            eggs_cloud::Bucket::open(address.clone(), settings).map_err(|error| format!("{address}: {error}"))
        }
    };
    addresses.iter().enumerate().map(open).collect()
}

/// Parses a storage class from its name or number.
///
/// # Errors
/// Returns a human-readable description of the valid values.
pub fn storage_class(text: &str) -> Result<u8, String> {
    match text.to_ascii_uppercase().as_str() {
        "HDD" => return Ok(CLASS_HDD),
        "FLASH" => return Ok(CLASS_FLASH),
        "CLOUD" => {
            return Err("only a bucket can have the class CLOUD, as in s3://bucket/prefix:CLOUD".to_owned());
        }
        _ => {}
    }
    match text.parse() {
        Ok(class) if class > CLASS_INLINE => Ok(class),
        _ => Err(format!(
            "'{text}' is not a valid storage class: HDD, FLASH or a number from 2 to 255 is expected"
        )),
    }
}

/// Checks the name of a failure domain.
///
/// # Errors
/// Returns a human-readable description of the allowed names.
pub fn domain(text: &str) -> Result<String, String> {
    failure_domain(text).map(|()| text.to_owned()).map_err(str::to_owned)
}

impl DisksArgs {
    /// Returns the configuration of each disk. The failure domain defaults to the name of `host`.
    ///
    /// # Errors
    /// Fails if the host has no name that is valid as a failure domain.
    pub fn configs(&self, host: &HostArgs) -> Result<Vec<DiskConfig>, String> {
        let failure_domain = match &self.failure_domain {
            Some(name) => name.clone(),
            None => host.name()?,
        };
        let vacant =
            if self.no_format { Vacant::Lost } else { Vacant::Ask { replaced: self.replaced.clone() } };
        let config = |spec: &DiskSpec| DiskConfig {
            path: spec.path.clone(),
            storage_class: spec.storage_class,
            failure_domain: failure_domain.clone(),
            vacant: vacant.clone(),
            options: Default::default(),
        };
        Ok(self.disk.iter().filter(|spec| spec.address().is_none()).map(config).collect())
    }

    /// Opens the disks that are buckets.
    ///
    /// # Errors
    /// Fails in the same cases as [`open_buckets`].
    pub fn buckets(&self) -> Result<Vec<eggs_cloud::Bucket>, String> {
        open_buckets(&self.disk.iter().filter_map(DiskSpec::address).collect::<Vec<_>>(), &self.cloud)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_paths_with_a_class() {
        let spec = |text: &str| text.parse::<DiskSpec>();
        let disk = |path: &str, storage_class| Ok(DiskSpec { path: path.into(), storage_class });
        assert_eq!(spec("/disks/0:HDD"), disk("/disks/0", 2));
        assert_eq!(spec("/disks/0:flash"), disk("/disks/0", 3));
        assert_eq!(spec("a:b:17"), disk("a:b", 17));
        for wrong in ["", "/disks/0", ":HDD", "/disks/0:", "/disks/0:1", "/disks/0:256", "/disks/0:TAPE"] {
            assert!(spec(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn list_of_disks_given_as_one_path_is_rejected() {
        for list in ["/a:HDD, /b:HDD", "a,b:HDD", "/a:HDD /b:HDD", "/a:HDD;/b:HDD", " /a:HDD", "~/a:HDD"] {
            assert!(list.parse::<DiskSpec>().is_err(), "{list}");
        }
        for list in ["a:HDD b:HDD", "/a:flash,b:HDD", "/a,/b:HDD"] {
            assert!(list.parse::<DiskSpec>().is_err(), "{list}");
        }
        for dead in ["/mnt/wd,1/eggs:HDD", "/mnt/a;b:HDD", "/mnt/my disk:HDD"] {
            assert!(dead.parse::<DiskSpec>().is_ok(), "{dead}");
        }
    }

    #[test]
    fn settings_come_from_flags_and_environment() {
        let environment = |name: &str| match name {
            "EGGS_DISK" => Some("/a:HDD,/b:FLASH".into()),
            "EGGS_SECRET_FILE" => Some("/secret".into()),
            _ => None,
        };
        let args: BlockdArgs =
            eggs_daemon::config::try_parse(["eggs-blockd", "--failure-domain", "rack 1"], &environment)
                .unwrap();
        let disks = args.disks.configs(&args.host).unwrap();
        assert_eq!(disks.len(), 2);
        assert_eq!(disks[1].path, PathBuf::from("/b"));
        assert_eq!((disks[1].storage_class, disks[1].failure_domain.as_str()), (3, "rack 1"));
        assert_eq!(args.common.listen.port(), 5003);
        let args: BlockdArgs =
            eggs_daemon::config::try_parse(["eggs-blockd", "--host", "h7"], &environment).unwrap();
        assert_eq!(args.disks.configs(&args.host).unwrap()[0].failure_domain, "h7");
        assert_eq!(disks[0].vacant, Vacant::Ask { replaced: Vec::new() });
        let replaced = ["eggs-blockd", "--replaced", "0x10", "--replaced", "17"];
        let args: BlockdArgs = eggs_daemon::config::try_parse(replaced, &environment).unwrap();
        let replaced = [16, 17].map(BlockServiceId).to_vec();
        assert_eq!(args.disks.configs(&args.host).unwrap()[1].vacant, Vacant::Ask { replaced });
        let missing = eggs_daemon::config::try_parse::<BlockdArgs>(["eggs-blockd"], &|_| None);
        assert!(missing.is_err());
    }
}
