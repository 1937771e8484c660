//! Reads AWS settings from environment variables and the shared config and credentials files.

use std::collections::HashMap;
use std::fmt;
use std::io::ErrorKind::IsADirectory;
use std::path::PathBuf;

use streamcast_sys::is_absent_or_inaccessible;

use crate::error::StoreError;
use crate::uri::local_uri;

/// Snapshot of the AWS environment variables, with access to the profile files. Tests substitute both.
pub(crate) struct AwsEnv {
    variables: HashMap<String, String>,
    files: HashMap<PathBuf, String>,
    from_process: bool,
}

/// The key-value settings of one AWS profile.
pub(crate) type AwsProfile = HashMap<String, String>;

impl AwsEnv {
    /// Captures `HOME` and the `AWS_*` variables of this process; profile files are read from disk.
    pub(crate) fn from_process() -> Self {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .filter(|(name, _)| name.starts_with("AWS_") || name == "HOME")
            .collect();
        Self { variables, files: HashMap::new(), from_process: true }
    }

    #[cfg(test)]
    pub(crate) fn fake(variables: &[(&str, &str)], files: &[(&str, &str)]) -> Self {
        Self {
            variables: variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            files: files.iter().map(|(path, text)| (PathBuf::from(path), (*text).to_owned())).collect(),
            from_process: false,
        }
    }

    /// Returns an environment variable, treating an empty value as unset.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Loads the profile `name`. The credentials file takes precedence over the config file.
    pub(crate) fn profile(&self, name: &str) -> Result<AwsProfile, StoreError> {
        // Without `HOME`, look for AWS profile files under `/`, never in the working directory: anyone with write
        // access there could redirect the S3 endpoint.
        let home = PathBuf::from(self.variable("HOME").unwrap_or("/"));
        let file_path = |variable: &str, default_name: &str| {
            let Some(path) = self.variable(variable) else { return home.join(".aws").join(default_name) };
            // Expand `~/` here, because systemd units and containers set variables without a shell.
            path.strip_prefix("~/").map_or_else(|| PathBuf::from(path), |rest| home.join(rest))
        };
        let config = self.read(&file_path("AWS_CONFIG_FILE", "config"))?;
        let mut profile = if name == "default" { parse_ini_section(&config, name) } else { AwsProfile::new() };
        profile.extend(parse_ini_section(&config, &format!("profile {name}")));
        profile.extend(parse_ini_section(&self.read(&file_path("AWS_SHARED_CREDENTIALS_FILE", "credentials"))?, name));
        let services = profile.get("services").map(|name| parse_ini_section(&config, &format!("services {name}")));
        if let Some(endpoint) = services.and_then(|mut services| services.remove("s3.endpoint_url")) {
            profile.insert("endpoint_url".to_owned(), endpoint);
        }
        Ok(profile)
    }

    fn read(&self, path: &PathBuf) -> Result<String, StoreError> {
        if !self.from_process {
            return Ok(self.files.get(path).cloned().unwrap_or_default());
        }
        match std::fs::read(path) {
            Ok(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
            // Treat a missing or inaccessible AWS profile file as empty: services often have no home directory, or one
            // that they cannot read.
            Err(error) if is_absent_or_inaccessible(&error) || error.kind() == IsADirectory => Ok(String::new()),
            // Fail on other read errors: ignoring the AWS profile file would create a long-lived S3 client with the
            // wrong region or endpoint.
            Err(error) => {
                Err(StoreError::Unavailable { action: "read", uri: local_uri(path), reason: error.to_string() })
            }
        }
    }
}

impl fmt::Debug for AwsEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ambient").finish_non_exhaustive()
    }
}

/// Parses the `key = value` lines of the INI section `[heading]`. Indented keys are nested, as in `s3.endpoint_url`.
fn parse_ini_section(text: &str, heading: &str) -> AwsProfile {
    let plain = |name: &str| name.replace(['"', '\''], "").split_whitespace().collect::<Vec<_>>().join(" ");
    let mut found = AwsProfile::new();
    let mut inside = false;
    // The INI section's most recent top-level key and its indentation; keys indented further are nested under it.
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
        let env = AwsEnv::fake(
            &[("HOME", "/home/u"), ("AWS_CONFIG_FILE", "/etc/aws.conf"), ("AWS_REGION", "")],
            &[
                ("/etc/aws.conf", "[default]\nregion = eu-west-1\n[profile  p]\nregion=eu-central-1\ns3 =\n  a = b\n"),
                ("/home/u/.aws/credentials", "# c\n[p]\naws_access_key_id = AK\nAWS_secret_access_key=S=K\n"),
            ],
        );
        let profile = env.profile("p").expect("read");
        assert_eq!(profile.get("region").map(String::as_str), Some("eu-central-1"));
        assert_eq!(profile.get("aws_access_key_id").map(String::as_str), Some("AK"));
        assert_eq!(profile.get("aws_secret_access_key").map(String::as_str), Some("S=K"));
        assert_eq!(profile.get("a"), None);
        assert_eq!(env.profile("default").expect("read").get("region").map(String::as_str), Some("eu-west-1"));
        assert!(env.profile("other").expect("read").is_empty());
        assert_eq!(env.variable("AWS_REGION"), None);
    }

    #[test]
    fn working_directory_is_not_used_as_home() {
        let files = [(".aws/config", "[default]\nendpoint_url = https://elsewhere.example\n")];
        assert!(AwsEnv::fake(&[], &files).profile("default").expect("read").is_empty());
        assert!(AwsEnv::fake(&[("HOME", "")], &files).profile("default").expect("read").is_empty());
    }
}
