//! `cargo xtask dist`: packages the broker as a tarball and a Debian package in `target/dist`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::job::{Result, SubprocessJob, output};
use crate::{cargo, setup};

const NAME: &str = "streamcast-uring";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Repository files and their paths below the installation prefix.
const STATIC_FILES: [(&str, &str); 7] = [
    ("deploy/streamcast-uring.service", "lib/systemd/system/streamcast-uring.service"),
    ("deploy/streamcast-uring.socket", "lib/systemd/system/streamcast-uring.socket"),
    ("deploy/streamcast-uring.sysusers", "lib/sysusers.d/streamcast-uring.conf"),
    // The sysctl file is installed only as an example, because the package must not change the host's kernel settings.
    ("deploy/90-streamcast-uring.conf", "share/doc/streamcast-uring/examples/90-streamcast-uring.conf"),
    ("LICENSE", "share/doc/streamcast-uring/copyright"),
    ("README.md", "share/doc/streamcast-uring/README.md"),
    ("CHANGELOG.md", "share/doc/streamcast-uring/CHANGELOG.md"),
];

/// Generated completion scripts and their paths below the installation prefix.
const COMPLETIONS: [(&str, &str); 3] = [
    ("streamcast-uring.bash", "share/bash-completion/completions/streamcast-uring"),
    ("_streamcast-uring", "share/zsh/vendor-completions/_streamcast-uring"),
    ("streamcast-uring.fish", "share/fish/vendor_completions.d/streamcast-uring.fish"),
];

/// Creates the service user. The service stays disabled, because it needs a configuration file first.
const POSTINST: &str = r#"#!/bin/sh
set -e
if [ "$1" = configure ]; then
    if command -v systemd-sysusers >/dev/null; then systemd-sysusers streamcast-uring.conf; fi
    if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
fi
"#;

const PRERM: &str = r#"#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now streamcast-uring.socket streamcast-uring.service
fi
"#;

/// Builds the broker with the `release` profile and packages it.
pub(crate) fn run() -> Result {
    let out = cargo::target_dir().join("dist");
    let staging = out.join("staging");
    if staging.exists() {
        fs::remove_dir_all(&staging)?;
    }
    let (assets, root) = (staging.join("assets"), staging.join("root"));
    fs::create_dir_all(&assets)?;

    let job = SubprocessJob::interactive();
    job.run(&mut cargo::command("build --release --locked --bin streamcast-uring"))?;
    job.run(cargo::command("run --release --locked --example generate_assets --").arg(&assets))?;

    let binary = cargo::target_dir().join("release").join(NAME);
    install_files(&job, &binary, &assets, &root.join("usr"))?;
    job.run(setup::command("chmod").args(["-R", "u=rwX,go=rX"]).arg(&root))?;
    println!("{}", tarball(&job, &root, &out)?.display());
    if setup::is_installed("dpkg-deb") {
        println!("{}", debian_package(&job, &root, &out)?.display());
    } else {
        eprintln!("warning: dpkg-deb is not installed; no .deb was built");
    }
    Ok(fs::remove_dir_all(staging)?)
}

fn install_files(job: &SubprocessJob, binary: &Path, assets: &Path, prefix: &Path) -> Result {
    let install = |from: &Path, to: &str| -> Result {
        let to = prefix.join(to);
        fs::create_dir_all(to.parent().unwrap_or(prefix))?;
        fs::copy(from, &to).map_err(|error| std::io::Error::other(format!("{}: {error}", from.display())))?;
        Ok(())
    };
    install(binary, "bin/streamcast-uring")?;
    for (from, to) in STATIC_FILES {
        install(Path::new(from), to)?;
    }
    for (from, to) in COMPLETIONS {
        install(&assets.join("completions").join(from), to)?;
    }
    for page in fs::read_dir(assets.join("man"))? {
        let page = page?;
        install(&page.path(), &format!("share/man/man1/{}", page.file_name().display()))?;
    }
    job.run(setup::command("gzip").args(["-9", "--no-name", "--recursive"]).arg(prefix.join("share/man")))
}

/// Archives `root/usr` under a top-level directory named after the version and target.
fn tarball(job: &SubprocessJob, root: &Path, out: &Path) -> Result<PathBuf> {
    let stem = format!("{NAME}-{VERSION}-{}", cargo::host()?);
    let path = out.join(format!("{stem}.tar.gz"));
    let mut tar = setup::command("tar");
    tar.args(["--sort=name", "--owner=0", "--group=0", &format!("--transform=s,^usr,{stem},"), "-czf"]).arg(&path);
    job.run(tar.arg("-C").arg(root).arg("usr"))?;
    Ok(path)
}

fn debian_package(job: &SubprocessJob, root: &Path, out: &Path) -> Result<PathBuf> {
    let architecture = output(setup::command("dpkg").arg("--print-architecture"))?;
    // The binary may use any symbol version of the glibc that it was linked against.
    let glibc = output(setup::command("getconf").arg("GNU_LIBC_VERSION"))?.replace("glibc ", "");
    let control = format!(
        "Package: {NAME}\n\
         Version: {VERSION}\n\
         Architecture: {architecture}\n\
         Maintainer: The {NAME} developers\n\
         Depends: libc6 (>= {glibc}), libgcc-s1\n\
         Recommends: ca-certificates\n\
         Section: net\n\
         Priority: optional\n\
         Description: durable WebSocket fan-out server\n \
         Syncs published rows to disk, sends them to all subscribers\n \
         and stores them in Apache Iceberg tables.\n"
    );
    let debian = root.join("DEBIAN");
    fs::create_dir(&debian)?;
    fs::set_permissions(&debian, fs::Permissions::from_mode(0o755))?;
    for (name, text, mode) in [("control", &*control, 0o644), ("postinst", POSTINST, 0o755), ("prerm", PRERM, 0o755)] {
        fs::write(debian.join(name), text)?;
        fs::set_permissions(debian.join(name), fs::Permissions::from_mode(mode))?;
    }
    let path = out.join(format!("{NAME}_{VERSION}_{architecture}.deb"));
    job.run(setup::command("dpkg-deb").args(["--root-owner-group", "--build"]).arg(root).arg(&path))?;
    Ok(path)
}
