//! The settings file of a service. A change keeps the other keys and all comments.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use toml::{Spanned, Value};

use crate::service::HostService;
use crate::{Error, Result, about};

const FOLDER: &str = "/etc/eggsfs";

#[derive(Debug, Clone)]
pub(crate) struct ServiceSettingsFile {
    pub service: HostService,
    pub text: String,
}

impl ServiceSettingsFile {
    pub fn read(service: HostService) -> Result<ServiceSettingsFile> {
        let mut settings = ServiceSettingsFile { service, text: String::new() };
        match std::fs::read_to_string(settings.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            read => settings.text = read.map_err(about(settings.path()))?,
        }
        let parsed = settings.text.parse::<toml::Table>();
        parsed
            .map_err(|error| Error::Refused(format!("{}: {}", settings.path().display(), error.message())))?;
        Ok(settings)
    }

    pub fn path(&self) -> PathBuf {
        Path::new(FOLDER).join(format!("{}.toml", self.service.name()))
    }

    fn find(&self, key: &str) -> Option<Spanned<Value>> {
        toml::from_str::<BTreeMap<String, Spanned<Value>>>(&self.text).ok()?.remove(key)
    }

    pub fn has(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    /// Returns the strings in a list, or the value itself if it is a single string.
    pub fn texts(&self, key: &str) -> Vec<String> {
        match self.find(key).map(Spanned::into_inner) {
            Some(Value::Array(values)) => {
                values.iter().filter_map(Value::as_str).map(str::to_owned).collect()
            }
            Some(Value::String(text)) => vec![text],
            _ => Vec::new(),
        }
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into();
        match self.find(key) {
            Some(old) if *old.get_ref() == value => {}
            Some(old) => self.text.replace_range(old.span(), &value.to_string()),
            None => {
                let end = if self.text.is_empty() || self.text.ends_with('\n') { "" } else { "\n" };
                self.text.push_str(&format!("{end}{key} = {value}\n"));
            }
        }
    }

    /// Replaces `old` with `new` in a list.
    pub fn replace(&mut self, key: &str, old: &str, new: &str) {
        let mut all = self.texts(key);
        if let Some(text) = all.iter_mut().find(|text| *text == old) {
            new.clone_into(text);
            self.set(key, all);
        }
    }

    /// Appends the values that a list does not contain yet.
    pub fn add(&mut self, key: &str, more: impl IntoIterator<Item = String>) {
        let mut all = self.texts(key);
        for text in more {
            if !all.contains(&text) {
                all.push(text);
                self.set(key, all.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_keeps_comments_and_other_keys() {
        let text = "# disk = [\"/no\"]\ndisk = [\n  \"/a:HDD\",\n] # ours\nlog = \"debug\"".to_owned();
        let mut settings = ServiceSettingsFile { service: HostService::Blockd, text };
        settings.add("disk", ["/a:HDD".to_owned(), "/\"b\":HDD".to_owned()]);
        settings.set("host", "h");
        assert_eq!(settings.texts("disk"), ["/a:HDD", "/\"b\":HDD"]);
        assert!(settings.text.starts_with("# disk = [\"/no\"]\ndisk = [\"/a"), "{}", settings.text);
        assert!(settings.text.ends_with("] # ours\nlog = \"debug\"\nhost = \"h\"\n"), "{}", settings.text);
    }
}
