//! Recognizes requests for MinIO's administration API, and names the `eggsctl` command to use instead.

/// Keywords in the names of MinIO's routes, each with the matching command. The first match applies.
const COMMANDS: [(&str, &str); 16] = [
    ("quota", "`eggsctl quota set DIR --bytes SIZE` limits a bucket"),
    (
        "polic",
        "`eggsctl grant USER DIR ROLE` gives a user rights in a bucket, and `eggsctl grants` lists them",
    ),
    ("group", "`eggsctl group` manages groups"),
    ("add-service-account", "`eggsctl s3 key add USER` creates an access key"),
    ("delete-service-account", "`eggsctl s3 key rm ID` removes an access key"),
    (
        "service-account access-key",
        "`eggsctl s3 key ls` lists the access keys, and `eggsctl s3 key` manages them",
    ),
    (
        "add-user",
        "`eggsctl s3 key add USER --role ROLE --access-key ID --secret-key-file FILE` adds a user with a key",
    ),
    ("list-users user-info", "`eggsctl user ls` lists the users"),
    ("remove-user", "`eggsctl user rm USER` removes a user"),
    ("user", "`eggsctl user` manages users"),
    ("usage", "`eggsctl du` shows the space in use"),
    ("info", "`eggsctl status` shows the state of the cluster"),
    ("heal", "the janitor repairs files by itself, and `eggsctl verify` checks them"),
    ("trace top", "`eggsctl top` shows the current activity"),
    ("remote-target replication", "`eggsctl export add` copies a directory to another bucket"),
    ("tier", "`eggsctl policy` determines where files are stored"),
];

/// Returns the error message for a path of the administration API, or `None` for any other path.
pub fn admin_refusal(path: &str) -> Option<String> {
    let (version, route) = path.strip_prefix("/minio/admin/v")?.split_once('/')?;
    version.parse::<u8>().ok()?;
    let found = COMMANDS.iter().find(|(words, _)| words.split(' ').any(|word| route.contains(word)));
    let advice = found.map_or("`eggsctl help` lists the commands for administration", |(_, advice)| advice);
    Some(format!("this server is EggsFS, which does not have MinIO's administration API: {advice}"))
}
