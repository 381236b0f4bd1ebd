//! Logins, which give users and programs access to a closed cluster.
//!
//! [`Client::add_user`](crate::Client::add_user) creates a login. Users paste it as a single token, and the
//! same token is stored in a file that only they can read.

use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use eggs_proto::{address, pb};
use parking_lot::Mutex;

use crate::connection::token;
use crate::error::{ClientError, Result};

/// The environment variable that names a program's login file.
const FILE_VARIABLE: &str = "EGGS_LOGIN_FILE";
/// A user's default login file, relative to `$XDG_CONFIG_HOME` or `~/.config`.
const DEFAULT_FILE: &str = "eggsfs/login";
/// Maximum number of bytes read from a login file, which is more than any login needs.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of addresses in a login. A cluster has at most five registry replicas, plus extra replicas
/// during a replacement.
const ADDRESSES_MAX: usize = 9;
const FILE_MODE: u32 = 0o600;

/// Locked while addresses are added to a login file, because several clients in a process may use the same
/// file.
static ADDING: Mutex<()> = Mutex::new(());

/// A user's credentials for one cluster, with the information needed to find and recognise that cluster. The
/// user's secret does not appear in debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The registry's addresses, as `host:port`.
    pub addresses: Vec<String>,
    /// SHA-256 of the public key that the certificates of the cluster's hosts are signed with.
    pub authority: [u8; 32],
    /// The user's name.
    pub name: String,
    pub(crate) secret: [u8; 32],
}

impl Login {
    /// Parses the output of [`Login::to_line`]. Spaces, line breaks and quotes around or inside the login are
    /// ignored.
    ///
    /// # Errors
    /// Fails if the text is not a login, or was truncated or mistyped.
    pub fn parse(text: &str) -> Result<Login> {
        let login: pb::Login = token::read(text)?;
        Ok(Login {
            authority: token::array::<pb::Login>(&login.authority)?,
            secret: token::array::<pb::Login>(&login.secret)?,
            addresses: login.addresses,
            name: login.name,
        })
    }

    /// Encodes the login as a single token, without a line break. The cluster treats any program that has the
    /// token as this user.
    pub fn to_line(&self) -> String {
        token::write(&pb::Login {
            addresses: self.addresses.clone(),
            authority: self.authority.to_vec().into(),
            name: self.name.clone(),
            secret: self.secret.to_vec().into(),
        })
    }

    /// Returns the path of this process's login file: the file named by `EGGS_LOGIN_FILE`, or else
    /// `eggsfs/login` in `$XDG_CONFIG_HOME` or `~/.config`. Returns `None` if there is no home directory.
    pub fn file() -> Option<PathBuf> {
        named_file().or_else(default_file)
    }

    /// Loads the login of this process, if it has one.
    ///
    /// # Errors
    /// Fails if the file is damaged, or can be read by other users.
    pub fn find() -> Result<Option<Login>> {
        find(named_file().as_deref(), default_file().as_deref())
    }

    /// Returns the login that [`ClientBuilder::connect`](crate::ClientBuilder::connect) uses for these
    /// addresses. A file named by the environment is used for every cluster that the program connects to. The
    /// file in the home directory is initially used only for the addresses in its login.
    ///
    /// # Errors
    /// See [`Login::find`].
    pub fn find_for(addresses: &[String]) -> Result<Option<Login>> {
        let named = named_file();
        let found = find(named.as_deref(), default_file().as_deref())?;
        Ok(found.filter(|login| named.is_some() || login.is_for(addresses)))
    }

    fn is_for(&self, addresses: &[String]) -> bool {
        self.addresses.iter().any(|address| addresses.contains(address))
    }

    /// Reads a login from a file.
    ///
    /// # Errors
    /// If the file does not exist, or other users can read it.
    pub fn load(path: &Path) -> Result<Login> {
        let what = format!("login file {}", path.display());
        let on_file = |error| ClientError::local(&what, error);
        let file = File::open(path).map_err(on_file)?;
        let mode = file.metadata().map_err(on_file)?.mode();
        if mode & 0o077 != 0 {
            let mode = mode & 0o777;
            let why = format!("{what} is accessible to other users (mode {mode:03o}): run chmod 600 on it");
            return Err(ClientError::Invalid(why));
        }
        let mut text = String::new();
        file.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(on_file)?;
        Login::parse(&text).map_err(|error| match error {
            ClientError::Invalid(why) => ClientError::Invalid(format!("{what}: {why}")),
            error => error,
        })
    }

    /// Writes the login to a file that only this user can read. Replaces an existing file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<()> {
        let on_file = |error| ClientError::local(format_args!("login file {}", path.display()), error);
        self.write(path, FILE_MODE).map_err(on_file)
    }

    /// Adds registry addresses to the file that this login was read from. Leaves the file unchanged if it
    /// already has the addresses, now contains a different login, or belongs to another user, who could not
    /// read the replacement file.
    pub(crate) fn add_addresses(&self, path: &Path, seen: &[String]) -> Result<()> {
        let _one = ADDING.lock();
        let on_file = |error| ClientError::local(format_args!("login file {}", path.display()), error);
        // Resolve symlinks, so that a symlink is not replaced by a regular file.
        let real = path.canonicalize().map_err(on_file)?;
        let metadata = real.metadata().map_err(on_file)?;
        if !metadata.is_file() || metadata.uid() != rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        let mut login = Login::load(&real)?;
        let is_same = login.secret == self.secret && login.authority == self.authority;
        let new = seen.iter().filter(|address| !login.addresses.contains(address));
        let new: Vec<String> = new.cloned().collect();
        if !is_same || new.is_empty() {
            return Ok(());
        }
        login.addresses.extend(new);
        if login.addresses.len() > ADDRESSES_MAX {
            // Drop the addresses of hosts that were replaced.
            login.addresses.retain(|address| seen.contains(address));
        }
        login.write(&real, metadata.mode() & 0o777).map_err(on_file)
    }

    /// Writes the login to a temporary file and renames it, so that no program reads a partial login.
    fn write(&self, path: &Path, mode: u32) -> io::Result<()> {
        if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{}", std::process::id()));
        let temporary = PathBuf::from(name);
        let written = (|| {
            let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
            writeln!(file, "{}", self.to_line())?;
            file.sync_all()?;
            fs::rename(&temporary, path)
        })();
        if written.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        written
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("addresses", &self.addresses)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn named_file() -> Option<PathBuf> {
    variable(FILE_VARIABLE)
}

fn default_file() -> Option<PathBuf> {
    let folder = variable("XDG_CONFIG_HOME").filter(|path| path.is_absolute());
    let folder = folder.or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(folder.join(DEFAULT_FILE))
}

fn find(named: Option<&Path>, usual: Option<&Path>) -> Result<Option<Login>> {
    let Some(usual) = usual.filter(|_| named.is_none()) else { return named.map(Login::load).transpose() };
    match Login::load(usual) {
        // The home directory may belong to another user, for example after `setpriv`.
        Err(ClientError::Local { error, .. })
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// The addresses of the registry's replicas.
pub(crate) fn registry_addresses(map: &pb::ClusterMapReply) -> Vec<String> {
    let mut addresses = Vec::new();
    for store in &map.stores {
        let is_registry = store.kind() == pb::StoreKind::StoreShuckle;
        if is_registry && address::is_sound(&store.address) && !addresses.contains(&store.address) {
            addresses.push(store.address.clone());
        }
    }
    addresses.truncate(ADDRESSES_MAX);
    addresses
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn login() -> Login {
        Login {
            addresses: vec!["10.0.0.1:5000".to_owned(), "eggs2:5000".to_owned()],
            authority: [1; 32],
            name: "ann".to_owned(),
            secret: [2; 32],
        }
    }

    /// Logins that were already issued must keep working.
    #[test]
    fn golden_login() {
        let line = login().to_line();
        assert_eq!(line, GOLDEN);
        assert_eq!(Login::parse(GOLDEN).unwrap(), login());
        assert_eq!(format!("{:?}", login()).matches('2').count(), 1, "only that of an address");
    }

    const GOLDEN: &str = "eggs-login-bigtcmbogaxdalrrhi2tambqbifgkz3homzdunjqgaybeiabaeaqcaibaeaqcaibaeaqcaibaeaqcaibaeaqcaibaeaqcaibaenagylonyrcaaqcaibaeaqcaibaeaqcaibaeaqcaibaeaqcaibaeaqcaibaeaqct4h4xfy";

    #[test]
    fn login_file_must_be_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/folder/login");
        login().save(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(Login::load(&path).unwrap(), login());
        let other = Login { name: "bob".to_owned(), ..login() };
        other.save(&path).unwrap();
        assert_eq!(Login::load(&path).unwrap(), other);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);

        for mode in [0o640, 0o604, 0o660] {
            fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            let error = Login::load(&path).unwrap_err().to_string();
            assert!(error.contains("accessible to other users") && error.contains("chmod 600"), "{error}");
        }
        fs::write(&path, "nonsense").unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        let error = Login::load(&path).unwrap_err().to_string();
        assert!(error.contains("folder/login") && error.contains("eggs-login-"), "{error}");
    }

    #[test]
    fn new_host_addresses_are_added_to_login_file() {
        let directory = tempfile::tempdir().unwrap();
        let [path, link] = ["login", "link"].map(|name| directory.path().join(name));
        login().save(&path).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o400)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let seen = ["eggs2:5000", "eggs3:5000"].map(str::to_owned);
        let inode = || fs::metadata(&path).unwrap().ino();
        let before = inode();
        login().add_addresses(&link, &seen[..1]).unwrap();
        assert_eq!(inode(), before, "nothing is new");
        let other = Login { secret: [3; 32], ..login() };
        other.add_addresses(&link, &seen).unwrap();
        assert_eq!(inode(), before, "it has another login by now");

        login().add_addresses(&link, &seen).unwrap();
        let addresses = ["10.0.0.1:5000", "eggs2:5000", "eggs3:5000"].map(str::to_owned).to_vec();
        assert_eq!(Login::load(&path).unwrap(), Login { addresses, ..login() });
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o400);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);

        let many: Vec<String> = (0..ADDRESSES_MAX).map(|host| format!("new{host}:5000")).collect();
        login().add_addresses(&path, &many).unwrap();
        assert_eq!(Login::load(&path).unwrap().addresses, many);
    }

    #[test]
    fn named_login_file_overrides_default() {
        let directory = tempfile::tempdir().unwrap();
        let [named, usual, missing] = ["named", "usual", "missing"].map(|name| directory.path().join(name));
        let other = Login { name: "bob".to_owned(), ..login() };
        login().save(&named).unwrap();
        other.save(&usual).unwrap();
        assert_eq!(find(Some(&named), Some(&usual)).unwrap(), Some(login()));
        assert_eq!(find(None, Some(&usual)).unwrap(), Some(other));
        assert_eq!(find(None, Some(&missing)).unwrap(), None);
        assert_eq!(find(None, Some(&usual.join("below"))).unwrap(), None);
        assert_eq!(find(None, None).unwrap(), None);
        assert!(find(Some(&missing), Some(&usual)).is_err(), "a program that names a file needs it");
    }

    #[test]
    fn wrong_cluster_error_names_login_addresses() {
        let refusal = ClientError::login_elsewhere(&login().addresses, Path::new("/home/ann/login"));
        assert_eq!(refusal.refusal(), Some(crate::Refusal::PermissionDenied));
        let words = refusal.to_string();
        for part in ["closed", "10.0.0.1:5000, eggs2:5000", "/home/ann/login", "eggsctl login"] {
            assert!(words.contains(part), "{words}");
        }
    }

    #[test]
    fn login_matches_only_its_own_addresses() {
        let is_for = |addresses: &[&str]| {
            login().is_for(&addresses.iter().copied().map(str::to_owned).collect::<Vec<_>>())
        };
        assert!(is_for(&["eggs2:5000"]) && is_for(&["127.0.0.1:5000", "10.0.0.1:5000"]));
        assert!(!is_for(&["127.0.0.1:5000"]) && !is_for(&["10.0.0.1:5001"]) && !is_for(&[]));
    }
}
