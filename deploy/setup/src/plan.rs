//! The files that an operation writes, and the services that it starts, on this machine.

use std::fmt;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::service::HostService;
use crate::settings::ServiceSettingsFile;
use crate::{Disk, Error, Result, about, machine};

const RESTART_MARK: &str = "/run/eggsfs.restart";
const OWN_UNITS: &str = "/etc/systemd/system";
const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
/// The systemd target that stops and starts all services of a host.
const TARGET: &str = "eggsfs.target";
const TARGET_TEXT: &str = include_str!("../../systemd/eggsfs.target");
/// The folders that the systemd units' sandbox hides from the services.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Files to write, folders to hand over to the services, and units to start. Its `Display` output is
/// human-readable.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    files: Vec<(PathBuf, String)>,
    folders: Vec<PathBuf>,
    units: Vec<String>,
}

/// Refuses a path that the services could not use.
pub(crate) fn check_visible(path: &Path) -> Result {
    match HIDDEN.iter().find(|hidden| path.starts_with(hidden)) {
        Some(hidden) => {
            Err(Error::Refused(format!("{}: the services cannot access {hidden}", path.display())))
        }
        None => Ok(()),
    }
}

/// Quotes a path as one word of a unit file.
fn word(path: &str) -> String {
    format!("\"{}\"", path.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%"))
}

impl Plan {
    /// Plans starting services with these settings. `new` are the disks that they did not have before.
    pub(crate) fn of(services: &[ServiceSettingsFile], new: &[Disk]) -> Result<Plan> {
        let mut plan = Plan::default();
        for disk in new {
            plan.folders.extend(disk.checked_folder()?);
        }
        // Write the systemd target only when unit files are written too. Units that are already installed may
        // not belong to the target, which would then do nothing.
        let writes_units = services.iter().any(|settings| !is_installed(&settings.service.unit()));
        if writes_units && !is_installed(TARGET) {
            plan.files.push((Path::new(OWN_UNITS).join(TARGET), TARGET_TEXT.to_owned()));
        }
        for settings in services {
            let unit = Path::new(OWN_UNITS).join(settings.service.unit());
            if !is_installed(&settings.service.unit()) {
                plan.files.push((unit.clone(), unit_text(settings.service)?));
            }
            plan.files.push((settings.path(), settings.text.clone()));
            let disks = Disk::all(settings)?;
            if !disks.is_empty() {
                // The `-` prefix keeps a missing disk from preventing the others from being served.
                let folders = disks.iter().filter(|disk| !disk.is_bucket());
                let lines = folders
                    .map(|disk| format!("ReadWritePaths={}\n", word(&format!("-{}", disk.path))))
                    .collect::<String>();
                let text =
                    format!("# Written by eggsctl, from {}.\n[Service]\n{lines}", settings.path().display());
                plan.files.push((unit.with_extension("service.d").join("eggsctl.conf"), text));
            }
            plan.units.push(settings.service.unit());
        }
        Ok(plan)
    }

    /// Writes the files, and starts the services. Running services are restarted only if a file has changed
    /// or `restart` is set.
    pub(crate) fn apply(&self, restart: bool) -> Result {
        machine::make_user()?;
        self.folders.iter().try_for_each(|folder| machine::chown_to_service_user(folder))?;
        // The marker file makes sure that the restart still happens if the command is interrupted between the
        // write and the restart.
        if self.changes().next().is_some() {
            fs::write(RESTART_MARK, "").map_err(about(RESTART_MARK))?;
        }
        let restart = restart || Path::new(RESTART_MARK).exists();
        self.write()?;
        machine::run("systemctl", ["daemon-reload"])?;
        // Start the units one by one, because the first registry creates the secret that the others need.
        for unit in &self.units {
            machine::run("systemctl", ["enable", unit])?;
            machine::run("systemctl", [if restart { "restart" } else { "start" }, unit])?;
        }
        let _ = fs::remove_file(RESTART_MARK);
        Ok(())
    }

    /// Returns whether [`apply`](Plan::apply) would restart running services.
    pub(crate) fn restarts(&self) -> bool {
        self.changes().next().is_some() || Path::new(RESTART_MARK).exists()
    }

    fn changes(&self) -> impl Iterator<Item = &(PathBuf, String)> {
        self.files.iter().filter(|(path, text)| fs::read_to_string(path).ok().as_ref() != Some(text))
    }

    pub(crate) fn write(&self) -> Result {
        self.changes().try_for_each(|(path, text)| replace(path, text).map_err(about(path)))
    }
}

/// Whether the package, an administrator or an earlier run has installed this unit.
fn is_installed(unit: &str) -> bool {
    PACKAGED_UNITS.into_iter().chain([OWN_UNITS]).any(|folder| Path::new(folder).join(unit).exists())
}

/// Returns a service's unit file, adjusted to run the program that is next to this executable.
fn unit_text(service: HostService) -> Result<String> {
    let name = service.program();
    let program = std::env::current_exe().map_err(about(&name))?.with_file_name(&name);
    check_visible(&program)?;
    program.metadata().map_err(about(&program))?;
    let text = service.packaged_unit();
    Ok(text.replace(&format!("=/usr/bin/{name} "), &format!("={} ", word(&program.to_string_lossy()))))
}

/// Replaces a file atomically, and makes it readable by the services regardless of the umask.
fn replace(path: &Path, text: &str) -> std::io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    let temporary = path.with_extension("new");
    if !folder.exists() {
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755))?;
    }
    let mut file = File::create(&temporary)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(folder)?.sync_all()
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (path, text) in &self.files {
            writeln!(f, "would write {}", path.display())?;
            text.lines()
                .filter(|line| !line.is_empty() && !line.starts_with('#'))
                .try_for_each(|line| writeln!(f, "    {line}"))?;
        }
        self.folders.iter().try_for_each(|folder| {
            writeln!(f, "would change the owner of {} to the user eggsfs", folder.display())
        })?;
        write!(f, "would start {}", self.units.join(", "))
    }
}
