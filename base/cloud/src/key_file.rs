//! Keys from an AWS profile, which are read again when a request fails. Another program can therefore renew
//! temporary keys while a daemon or a long copy is running.

use std::fmt;
use std::sync::Arc;

use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use parking_lot::Mutex;

use crate::profile::ProfileFiles;

pub(crate) struct KeyFile {
    files: ProfileFiles,
    current: Mutex<CurrentKeys>,
}

struct CurrentKeys {
    keys: Arc<AwsCredential>,
    /// Number of times that the keys have changed since they were first read.
    generation: u64,
}

impl KeyFile {
    pub fn new(files: ProfileFiles, keys: AwsCredential) -> KeyFile {
        KeyFile { files, current: Mutex::new(CurrentKeys { keys: Arc::new(keys), generation: 0 }) }
    }

    pub fn generation(&self) -> u64 {
        self.current.lock().generation
    }

    /// Reads the keys again. Keeps the current keys if the profile has no usable ones, because another
    /// program may be in the middle of writing the file.
    pub async fn reload(self: &Arc<Self>) {
        let this = Arc::clone(self);
        let reload = move || {
            let generation = this.generation();
            let Ok(Some(keys)) = this.files.read().and_then(|profile| profile.keys()) else { return };
            let mut current = this.current.lock();
            // Do not overwrite the result of a concurrent reload, which may have read a newer file.
            if current.generation == generation && *current.keys != keys {
                *current = CurrentKeys { keys: Arc::new(keys), generation: generation + 1 };
            }
        };
        // The task fails only if the runtime is shutting down.
        let _ = tokio::task::spawn_blocking(reload).await;
    }
}

#[async_trait::async_trait]
impl CredentialProvider for KeyFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        Ok(Arc::clone(&self.current.lock().keys))
    }
}

/// Never shows the keys.
impl fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyFile")
    }
}
