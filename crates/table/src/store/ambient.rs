//! What the surroundings say about S3: environment variables and the files of AWS profiles.

use std::collections::HashMap;
use std::fmt;
use std::io::ErrorKind::IsADirectory;
use std::path::PathBuf;

use streamcast_sys::disk::is_out_of_sight;

use super::error::StoreError;
use super::uri::local_uri;

/// Environment variables by name, and how files are read. A value of its own, so that tests bring their own.
pub(super) struct Ambient {
    variables: HashMap<String, String>,
    files: HashMap<PathBuf, String>,
    of_process: bool,
}

/// The keys of one section of the profile files.
pub(super) type Profile = HashMap<String, String>;

impl Ambient {
    /// The environment of this process, and files as they are on disk.
    pub(super) fn of_process() -> Self {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .filter(|(name, _)| name.starts_with("AWS_") || name == "HOME")
            .collect();
        Self { variables, files: HashMap::new(), of_process: true }
    }

    #[cfg(test)]
    pub(super) fn made_up(variables: &[(&str, &str)], files: &[(&str, &str)]) -> Self {
        Self {
            variables: variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            files: files.iter().map(|(path, text)| (PathBuf::from(path), (*text).to_owned())).collect(),
            of_process: false,
        }
    }

    /// A variable that is set and not empty.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The section `name` of the credentials file and of the config file, the former going first.
    pub(super) fn profile(&self, name: &str) -> Result<Profile, StoreError> {
        // Not the working directory: whoever may write there would choose the endpoint.
        let home = PathBuf::from(self.variable("HOME").unwrap_or("/"));
        let place = |variable: &str, usual: &str| {
            let Some(path) = self.variable(variable) else { return home.join(".aws").join(usual) };
            // No shell has seen what a unit or a container sets.
            path.strip_prefix("~/").map_or_else(|| PathBuf::from(path), |rest| home.join(rest))
        };
        let config = self.read(&place("AWS_CONFIG_FILE", "config"))?;
        let mut profile = if name == "default" { section(&config, name) } else { Profile::new() };
        profile.extend(section(&config, &format!("profile {name}")));
        profile.extend(section(&self.read(&place("AWS_SHARED_CREDENTIALS_FILE", "credentials"))?, name));
        let services = profile.get("services").map(|name| section(&config, &format!("services {name}")));
        if let Some(endpoint) = services.and_then(|mut services| services.remove("s3.endpoint_url")) {
            profile.insert("endpoint_url".to_owned(), endpoint);
        }
        Ok(profile)
    }

    fn read(&self, path: &PathBuf) -> Result<String, StoreError> {
        if !self.of_process {
            return Ok(self.files.get(path).cloned().unwrap_or_default());
        }
        match std::fs::read(path) {
            Ok(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
            // A service often has no home, or that of another user.
            Err(error) if is_out_of_sight(&error) || error.kind() == IsADirectory => Ok(String::new()),
            // A client that is made without the file would keep the wrong region or endpoint.
            Err(error) => Err(StoreError::Unavailable { action: "read", uri: local_uri(path), why: error.to_string() }),
        }
    }
}

impl fmt::Debug for Ambient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ambient").finish_non_exhaustive()
    }
}

/// `key = value` lines under `[heading]`. One that is indented further than the key before it is nested: `s3.endpoint_url`.
fn section(text: &str, heading: &str) -> Profile {
    let plain = |name: &str| name.replace(['"', '\''], "").split_whitespace().collect::<Vec<_>>().join(" ");
    let mut found = Profile::new();
    let mut inside = false;
    // The last key that was not nested, and how far it is indented.
    let mut outer: Option<(String, usize)> = None;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.starts_with(['#', ';']) {
            continue;
        }
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.split(']').next()) {
            inside = plain(name) == plain(heading);
            outer = None;
        } else if inside && let Some((key, value)) = line.split_once(['=', ':']) {
            let mut key = key.trim().to_ascii_lowercase();
            if let Some((name, _)) = outer.as_ref().filter(|(_, depth)| indent > *depth) {
                key = format!("{name}.{key}");
            } else {
                outer = Some((key.clone(), indent));
            }
            found.insert(key, value.trim().to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_read_from_both_files() {
        let ambient = Ambient::made_up(
            &[("HOME", "/home/u"), ("AWS_CONFIG_FILE", "/etc/aws.conf"), ("AWS_REGION", "")],
            &[
                ("/etc/aws.conf", "[default]\nregion = eu-west-1\n[profile  p]\nregion=eu-central-1\ns3 =\n  a = b\n"),
                ("/home/u/.aws/credentials", "# c\n[p]\naws_access_key_id = AK\nAWS_secret_access_key=S=K\n"),
            ],
        );
        let profile = ambient.profile("p").expect("read");
        assert_eq!(profile.get("region").map(String::as_str), Some("eu-central-1"));
        assert_eq!(profile.get("aws_access_key_id").map(String::as_str), Some("AK"));
        assert_eq!(profile.get("aws_secret_access_key").map(String::as_str), Some("S=K"));
        assert_eq!(profile.get("a"), None);
        assert_eq!(ambient.profile("default").expect("read").get("region").map(String::as_str), Some("eu-west-1"));
        assert!(ambient.profile("other").expect("read").is_empty());
        assert_eq!(ambient.variable("AWS_REGION"), None);
    }

    #[test]
    fn the_working_directory_is_no_home() {
        let files = [(".aws/config", "[default]\nendpoint_url = https://elsewhere.example\n")];
        assert!(Ambient::made_up(&[], &files).profile("default").expect("read").is_empty());
        assert!(Ambient::made_up(&[("HOME", "")], &files).profile("default").expect("read").is_empty());
    }
}
