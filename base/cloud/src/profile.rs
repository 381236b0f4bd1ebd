//! Reads a profile from `~/.aws/config` and `~/.aws/credentials`. Never runs a credential program or assumes
//! a role.

use std::collections::BTreeMap;
use std::io;

use object_store::aws::AwsCredential;

use crate::Result;
use crate::access::{SettingValidator, word};
use crate::settings::{Environment, unusable};

/// Settings that make a profile obtain its keys from another source.
const INDIRECT: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "credential_process"];

/// The settings of one section, by name. A nested setting's name includes its parent's name, as in
/// `s3.endpoint_url`.
type Section = BTreeMap<String, String>;

#[derive(Default)]
pub(crate) struct Profile {
    name: String,
    settings: Section,
}

/// The name of a profile, and the paths of the files that define it. A path is `None` if it is in the home
/// directory and `HOME` is not set.
pub(crate) struct ProfileFiles {
    name: String,
    config: Option<String>,
    credentials: Option<String>,
}

impl ProfileFiles {
    pub fn locate(name: &str, environment: Environment<'_>) -> ProfileFiles {
        let path =
            |variable, default| expand_home(environment(variable).as_deref().unwrap_or(default), environment);
        ProfileFiles {
            name: name.to_owned(),
            config: path("AWS_CONFIG_FILE", "~/.aws/config"),
            credentials: path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        }
    }

    /// Reads the profile. Returns an empty profile if neither file contains it.
    pub fn read(&self) -> Result<Profile> {
        let config = read_file(self.config.as_deref())?;
        let credentials = read_file(self.credentials.as_deref())?;
        Ok(Profile::parse(&self.name, &config, &credentials))
    }

    /// Reads the profile from the config file only, ignoring the credentials file. Returns an empty profile
    /// if the file cannot be read.
    pub fn read_config(&self) -> Profile {
        Profile::parse(&self.name, &read_file(self.config.as_deref()).unwrap_or_default(), "")
    }
}

impl Profile {
    fn parse(name: &str, config: &str, credentials: &str) -> Profile {
        let mut settings = if name == "default" { section(config, name) } else { Section::new() };
        settings.extend(section(config, &format!("profile {name}")));
        let credentials = section(credentials, name);
        if credentials.contains_key("aws_access_key_id") {
            settings.remove("aws_session_token");
        }
        settings.extend(credentials);
        if let Some(services) = settings.get("services")
            && let Some(url) = section(config, &format!("services {services}")).remove("s3.endpoint_url")
        {
            settings.insert("endpoint_url".to_owned(), url);
        }
        Profile { name: name.to_owned(), settings }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether this is a non-default profile without any settings, which suggests that its name was
    /// mistyped.
    pub fn is_missing(&self) -> bool {
        self.settings.is_empty() && !["", "default"].contains(&self.name())
    }

    pub fn get(&self, setting: &str) -> Option<String> {
        self.settings.get(setting).filter(|value| !value.is_empty()).cloned()
    }

    pub fn validated(&self, setting: &str, check: SettingValidator) -> Result<Option<String>> {
        let name = format!("{setting} of the profile '{}'", self.name);
        self.get(setting).map(|value| check(&name, value)).transpose()
    }

    /// Returns the profile's keys, or `None` if it lacks the id or the secret.
    pub fn keys(&self) -> Result<Option<AwsCredential>> {
        self.check_has_own_keys()?;
        let id = self.validated("aws_access_key_id", word)?;
        let secret = self.validated("aws_secret_access_key", word)?;
        let token = self.validated("aws_session_token", word)?;
        Ok(id.zip(secret).map(|(key_id, secret_key)| AwsCredential { key_id, secret_key, token }))
    }

    /// Fails if the profile obtains its credentials from another source. Keys in a profile with a role only
    /// serve to assume that role, so using them directly would act as a different user.
    fn check_has_own_keys(&self) -> Result<()> {
        let has = |setting: &str| self.settings.contains_key(setting);
        match INDIRECT.into_iter().find(|setting| has(setting)) {
            Some(setting) if setting == "role_arn" || !has("aws_access_key_id") => Err(unusable(format!(
                "the profile '{}' gets its credentials by {setting}, which is not supported: \
                 keep the keys that `aws configure export-credentials` prints in another profile \
                 (docs/use/cloud.md, \"Roles and SSO\")",
                self.name
            ))),
            _ => Ok(()),
        }
    }
}

/// Expands a leading `~/`. Returns `None` if the path needs the home directory and `HOME` is not set.
pub(crate) fn expand_home(path: &str, environment: Environment<'_>) -> Option<String> {
    match path.strip_prefix("~/") {
        Some(rest) => Some(format!("{}/{rest}", environment("HOME")?)),
        None => Some(path.to_owned()),
    }
}

fn read_file(path: Option<&str>) -> Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    match std::fs::read(path) {
        Ok(bytes) if bytes.contains(&0) => {
            Err(unusable(format!("{path} is not UTF-8 text: if it was saved as UTF-16, save it as UTF-8")))
        }
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(unusable(format!("{path} cannot be read: {error}"))),
    }
}

fn section(text: &str, title: &str) -> Section {
    let mut found = Section::new();
    let mut is_inside = false;
    // The name and indentation of the current parent setting: a setting without a value, to which the more
    // deeply indented lines belong.
    let mut outer: Option<(String, usize)> = None;
    for line in text.split(['\n', '\r']) {
        let indentation = line.len() - line.trim_start().len();
        let line = line.trim();
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = header.replace(['"', '\''], "").split_whitespace().eq(title.split_whitespace());
            outer = None;
        } else if is_inside
            && !line.starts_with(['#', ';'])
            && let Some((name, value)) = line.split_once(['=', ':'])
        {
            let mut name = name.trim().to_ascii_lowercase();
            outer.take_if(|(_, depth)| indentation <= *depth);
            if let Some((outer, _)) = &outer {
                name = format!("{outer}.{name}");
            }
            if value.is_empty() {
                outer.get_or_insert((name, indentation));
            } else {
                found.insert(name, bare_value(value).to_owned());
            }
        }
    }
    found
}

/// Removes the quotes around a value, and a comment after it. A comment begins after a blank, because a
/// secret may contain `#` or `;`.
fn bare_value(value: &str) -> &str {
    let value = value.trim();
    let is_comment = |rest: &str| rest.starts_with([' ', '\t']) && rest.trim_start().starts_with(['#', ';']);
    let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.split_once(quote));
    if let Some((inner, _)) = quoted.filter(|(_, rest)| rest.is_empty() || is_comment(rest)) {
        return inner;
    }
    let comment = value.char_indices().find(|&(index, _)| is_comment(&value[index..]));
    comment.map_or(value, |(index, _)| &value[..index])
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[default]\nregion = one\n# region = no\ns3 =\n  region = nested\nendpoint_url = http://all\n\
        [ profile \"my work\" ] ; a comment\r\n  Region=two\r\n  services = own\naws_access_key_id = old\naws_session_token = old\n\
        [services own]\nsqs =\n  endpoint_url = http://sqs\ns3 =\n  endpoint_url = http://s3\n\
        [bare]\nregion = no\n[profile role]\nrole_arn = arn:x\naws_access_key_id = id\n[profile sso]\nsso_session = s\n";

    #[test]
    fn a_profile_has_only_its_own_settings() {
        for (name, setting, value) in [
            ("default", "region", Some("one")),
            ("default", "endpoint_url", Some("http://all")),
            ("default", "aws_access_key_id", None),
            ("my work", "region", Some("two")),
            ("my work", "endpoint_url", Some("http://s3")),
            ("my work", "aws_access_key_id", Some("a=#b")),
            ("my work", "aws_session_token", None),
            ("bare", "region", None),
        ] {
            let profile = Profile::parse(name, CONFIG, "[my work]\naws_access_key_id = a=#b");
            assert_eq!(profile.get(setting).as_deref(), value, "{name} {setting}");
        }
    }

    #[test]
    fn quotes_and_comments_are_not_part_of_a_value() {
        for (typed, value) in [
            ("\"a\"", Some("a")),
            ("'a'\r", Some("a")),
            ("\"a #b\" ; old", Some("a #b")),
            ("a\t# old", Some("a")),
            ("a\rregion = b", Some("a")),
            ("#a;b", Some("#a;b")),
            ("\"a\"b", Some("\"a\"b")),
            ("\"\"", None),
        ] {
            let profile = Profile::parse("p", "", &format!("[p]\naws_session_token = {typed}\n"));
            assert_eq!(profile.get("aws_session_token").as_deref(), value, "{typed}");
        }
    }

    #[test]
    fn indirect_credentials_are_rejected() {
        for (name, is_usable) in [("my work", true), ("role", false), ("sso", false)] {
            assert_eq!(Profile::parse(name, CONFIG, "").check_has_own_keys().is_ok(), is_usable, "{name}");
        }
    }
}
