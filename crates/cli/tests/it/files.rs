//! A file that a command replaces keeps its mode and owner, and a link to it stays a link.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;

use crate::common::{Server, ok, run};
use crate::supervise::tenure_at;

fn access(file: &Path) -> (u32, u32, u32) {
    fs::metadata(file).map(|it| (it.mode() & 0o7777, it.uid(), it.gid())).unwrap()
}

#[test]
fn a_file_that_is_replaced_keeps_its_mode_and_owner() {
    let server = Server::start(&[]);
    ok(&server.address, &["config", "put", "app", "new"]);
    let secret = ok(&server.address, &["member", "secret"]);
    let directory = server.directory.path();
    // Each command, the file that it writes, and the mode of that file if it is new.
    for (words, name, new_mode) in [
        ("config run app --file app.conf true", "app.conf", Some(0o600)),
        ("snapshot save backup", "backup", Some(0o600)),
        ("certs client me", "me.key", Some(0o600)),
        ("certs client me", "me.crt", Some(0o644)),
        ("context put home --endpoints 127.0.0.1:1", "contexts.toml", Some(0o600)),
        ("guard file report --token 1", "report", None),
    ] {
        let write = || {
            let mut command = tenure_at(&server.address);
            command
                .args(words.split(' '))
                .current_dir(directory)
                .env("TENURE_CONTEXTS", directory.join("contexts.toml"));
            command.env("TENURE_CLUSTER_SECRET", &secret);
            let output = run(&mut command, "new");
            assert!(output.status.success(), "{words}: {output:?}");
        };
        let (link, file) = (directory.join(name), directory.join(format!("real-{name}")));
        write();
        assert!(new_mode.is_none_or(|mode| mode == access(&link).0), "{name}");

        fs::remove_file(&link).unwrap();
        fs::write(&file, "").unwrap();
        symlink(&file, &link).unwrap();
        // Only root can change the owner, so errors are ignored.
        let _ = chown(&file, Some(65_534), Some(65_533));
        fs::set_permissions(&file, Permissions::from_mode(0o2750)).unwrap();
        let before = access(&file);
        write();
        assert!(link.is_symlink() && fs::metadata(&file).unwrap().len() > 0, "{name}");
        assert_eq!(access(&file), before, "{name}");
    }
}
