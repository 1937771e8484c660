//! The environment of child processes, and installation of the tools that the tests need.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::job::{Result, SubprocessJob, TaskError, output};

pub(crate) const LOGS: &str = "tests/.cache/logs";
const REQUIREMENTS: &str = "tests/requirements.txt";
/// Exits with status 0 on the Python versions for which the pinned packages have wheels.
const PYTHON_VERSION_CHECK: &str = "import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))";

/// The repository root, which is also xtask's working directory.
pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a subdirectory of the repository")
}

/// A command with an isolated environment: no cloud credentials, no broker settings, and no proxy for loopback.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    // `cargo run` sets CARGO_PKG_* and CARGO_MANIFEST_* for xtask. Some build scripts rerun when these change.
    let prefixes = ["AWS_", "CARGO_PKG_", "CARGO_MANIFEST_"];
    // DuckDB sends requests for all hosts, loopback included, through HTTP_PROXY.
    let names = ["STREAMCAST_TOKEN", "STREAMCAST_LOG", "HTTP_PROXY", "UPDATE_DOCS"];
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if names.contains(&name.as_str()) || prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let no_proxy = match env::var("no_proxy").or_else(|_| env::var("NO_PROXY")).unwrap_or_default() {
        all if all == "*" => all,
        hosts => format!("localhost,127.0.0.1,127.0.0.2,::1,{hosts}").trim_end_matches(',').to_owned(),
    };
    command
        .envs([("no_proxy", &no_proxy), ("NO_PROXY", &no_proxy)])
        .envs([("AWS_CONFIG_FILE", "/dev/null"), ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")])
        .env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Raises the soft limit on open files to the hard limit. Child processes inherit it.
pub(crate) fn raise_open_file_limit() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls receive a valid pointer to an initialised rlimit.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &limit);
        }
    }
}

/// Whether concurrent brokers could exhaust RLIMIT_MEMLOCK: a shard locks 340 KiB, and a user usually has 8 MiB.
pub(crate) fn memlock_is_low() -> bool {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the pointer is valid for writes.
    unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) };
    !is_root() && limit.rlim_max < 64 << 20
}

fn is_root() -> bool {
    // SAFETY: geteuid has no preconditions.
    unsafe { libc::geteuid() == 0 }
}

/// Whether `program` is on PATH.
pub(crate) fn is_installed(program: &str) -> bool {
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(program).is_file())
}

/// Installs the Debian package that provides `program` if the program is missing.
pub(crate) fn ensure_program(job: &SubprocessJob, program: &str, package: &str) -> Result {
    if is_installed(program) { Ok(()) } else { install_package(job, package) }
}

/// Installs a server such as HAProxy if it is missing. Debian puts servers into a directory that is only on root's PATH.
pub(crate) fn ensure_server(job: &SubprocessJob, name: &str) -> Result {
    if Path::new("/usr/sbin").join(name).is_file() { Ok(()) } else { ensure_program(job, name, name) }
}

/// Installs Chromium, unless `$CHROMIUM` names one.
pub(crate) fn ensure_chromium(job: &SubprocessJob) -> Result {
    if env::var_os("CHROMIUM").is_some() {
        return Ok(());
    }
    // The headless shell uses less CPU than the full browser, but not every distribution has it.
    ensure_program(job, "chromium-headless-shell", "chromium-headless-shell")
        .or_else(|_| ensure_program(job, "chromium", "chromium"))
}

/// Installs a JDK and pgJDBC if they are missing.
pub(crate) fn ensure_jdbc(job: &SubprocessJob) -> Result {
    ensure_program(job, "javac", "default-jdk-headless")?;
    if Path::new("/usr/share/java/postgresql.jar").is_file() {
        Ok(())
    } else {
        install_package(job, "libpostgresql-jdbc-java")
    }
}

/// Installs a Debian package. Returns [`TaskError::Skipped`] unless we are root on a system with apt.
fn install_package(job: &SubprocessJob, package: &str) -> Result {
    if !is_root() || !is_installed("apt-get") {
        return Err(TaskError::Skipped(format!("{package} is missing (install it, or run as root on Debian)")));
    }
    let apt = |args: &[&str]| job.run(command("apt-get").args(args).env("DEBIAN_FRONTEND", "noninteractive"));
    let install = || apt(&["install", "-y", "-qq", "--no-install-recommends", package]);
    install().or_else(|_| apt(&["update", "-qq"]).and_then(|()| install()))
}

/// The virtual environment of the Python suites.
pub(crate) fn venv() -> PathBuf {
    repository().join("tests/.venv")
}

/// Creates the virtual environment, or recreates it if the requirements have changed.
pub(crate) fn ensure_venv(job: &SubprocessJob) -> Result {
    let requirements = fs::read_to_string(REQUIREMENTS)?;
    let stamp = venv().join("installed-requirements.txt");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == requirements) {
        return Ok(());
    }
    create_venv(job, &supported_python(job, &requirements)?, &venv(), &["-r", REQUIREMENTS])?;
    Ok(fs::write(stamp, requirements)?)
}

/// The packages of `xtask/lint/package.json`, and the Node.js that runs them.
pub(crate) struct NodeTools {
    /// The value of PATH under which `node` is a supported version.
    path: String,
}

impl NodeTools {
    /// The directory that receives `node_modules`, relative to the repository root.
    pub(crate) const HOME: &str = "tests/.cache/node-tools";

    /// Installs the packages, unless the installed ones match the lock file.
    pub(crate) fn ensure(job: &SubprocessJob) -> Result<Self> {
        // Fetching Node.js from conda-forge needs the virtual environment.
        ensure_venv(job)?;
        let bin = output(command(venv().join("bin/python")).args(["-m", "support.node"]).env("PYTHONPATH", "tests"))?;
        let path = format!("{bin}:{}", env::var("PATH").unwrap_or_default());

        let home = Path::new(Self::HOME);
        let lock = fs::read_to_string("xtask/lint/package-lock.json")?;
        let stamp = home.join("node_modules/installed-lock.json");
        if !fs::read_to_string(&stamp).is_ok_and(|installed| installed == lock) {
            fs::create_dir_all(home)?;
            fs::copy("xtask/lint/package.json", home.join("package.json"))?;
            fs::write(home.join("package-lock.json"), &lock)?;
            let args = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
            job.run(command("npm").args(args).current_dir(home).env("PATH", &path))?;
            fs::write(stamp, lock)?;
        }
        Ok(Self { path })
    }

    /// A command that runs a program of the installed packages.
    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = command(Path::new(Self::HOME).join("node_modules/.bin").join(program));
        command.env("PATH", &self.path);
        command
    }
}

/// Finds a supported Python interpreter, or fetches one from conda-forge.
fn supported_python(job: &SubprocessJob, requirements: &str) -> Result<String> {
    ensure_program(job, "python3", "python3")?;
    // Prefer the distribution's build: version managers build without profile-guided optimisation.
    for (python, prelude) in [("/usr/bin/python3", "import ensurepip; "), ("python3", "")] {
        if output(command(python).args(["-c", &format!("{prelude}{PYTHON_VERSION_CHECK}")])).is_ok() {
            return Ok(python.to_owned());
        }
    }
    let rattler = requirements.lines().find(|line| line.starts_with("py-rattler==")).unwrap_or("py-rattler");
    let bootstrap = Path::new("tests/.cache/bootstrap");
    create_venv(job, "python3", bootstrap, &[&rattler.replace("==", "<=")])?;
    let bin = output(command(bootstrap.join("bin/python")).args(["tests/support/conda.py", "python", "3.13.16"]))?;
    Ok(format!("{bin}/python3"))
}

fn create_venv(job: &SubprocessJob, python: &str, dir: &Path, pip_args: &[&str]) -> Result {
    let create = || job.run(command(python).args(["-m", "venv", "--clear"]).arg(dir));
    create().or_else(|_| install_package(job, "python3-venv").and_then(|()| create()))?;
    job.run(command(dir.join("bin/pip")).args(["install", "--quiet", "--disable-pip-version-check"]).args(pip_args))
}
