//! Builds the release artifacts: a tarball, the Debian package, the image and the chart, with checksums. The
//! scripts in `deploy/dist/` do the work, because it consists of running `tar`, `gzip` and `cargo deb`.

use std::process::Command;

use anyhow::Result;

use crate::programs::ForwardedArgs;
use crate::steps::{root, run};

pub fn make(rest: &ForwardedArgs) -> Result<()> {
    let mut command = script();
    command.args(rest.arguments());
    run(command)
}

fn script() -> Command {
    let mut command = Command::new(root().join("deploy/dist/build.sh"));
    crate::steps::forget_own_package(&mut command);
    command
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use serde_json::Value;

    use super::*;
    use crate::steps::output;

    const PROGRAMS: [&str; 4] = ["eggs-host", "eggs-s3", "eggs-csi", "eggsctl"];
    const VERSION: &str = env!("CARGO_PKG_VERSION");

    fn shell(folder: &Path, line: &str) -> String {
        output(Command::new("sh").args(["-ec", line]).current_dir(folder)).unwrap()
    }

    /// Builds the image and the chart in `out`, using stubs for the executables and the base image.
    fn make_in(folder: &Path) {
        shell(folder, "mkdir -p bin base/etc; echo root:x:0:0:::| tee base/etc/passwd base/etc/group");
        for program in PROGRAMS {
            let path = folder.join("bin").join(program);
            fs::write(&path, format!("#!/bin/sh\necho {program} {VERSION}\n")).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        let mut command = script();
        command.args(["--programs", "bin", "--base", "base", "--out", "out", "--only", "image,chart"]);
        output(command.current_dir(folder)).unwrap();
    }

    #[test]
    fn image_matches_dockerfile_and_chart_has_no_symlinks() {
        let folder = tempfile::tempdir().unwrap();
        make_in(folder.path());
        let out = folder.path().join("out");
        assert_eq!(shell(&out, "sha256sum --check SHA256SUMS").lines().count(), 2);
        let chart = shell(&out, "tar -tvf *.tgz");
        assert!(chart.contains(" eggsfs/Chart.yaml") && !chart.contains(" -> "), "{chart}");

        shell(&out, "tar -xf *-image-*.tar.gz");
        let json = |name: &str| serde_json::from_slice::<Value>(&fs::read(out.join(name)).unwrap()).unwrap();
        let manifest = json("manifest.json")[0].take();
        let config = json(manifest["Config"].as_str().unwrap());
        let top = manifest["Layers"][1].as_str().unwrap();
        let sum = shell(&out, &format!("sha256sum {top} | cut -d ' ' -f 1"));
        assert_eq!(config["rootfs"]["diff_ids"][1], format!("sha256:{sum}"));

        let dockerfile = fs::read_to_string(root().join("deploy/container/Dockerfile")).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let settings = &config["config"];
        let lines = [
            format!("USER {}", text(&settings["User"])),
            format!("CMD {}", settings["Cmd"]),
            format!("ENV {}", text(&settings["Env"][1])),
        ];
        for line in lines {
            assert!(dockerfile.contains(&line), "{line}");
        }
        let files = shell(&out, &format!("tar -tvf {top}"));
        for program in PROGRAMS {
            assert!(files.contains(&format!(" usr/bin/{program}")), "{files}");
            assert!(dockerfile.contains(program), "{program}");
        }
        assert!(files.contains(" usr/bin/server"), "{files}");
        assert_eq!(files.matches("drwx------ 10001/10001").count(), 3, "{files}");
    }
}
