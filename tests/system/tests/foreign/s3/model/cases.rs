//! Feature interactions that random steps do not reach, because they involve elapsed time, a limit, or a
//! waiting program.

use eggs_tests::reserve_port;

use super::{ModelCluster, ModelRound};

const CASES: [(&str, &str); 18] = [
    ("expire does not go where files are kept longer",
     "E mkdir -p /tmp /archive; E policy set /tmp expire=1d; E policy set /archive expire=never
      says '`expire` policy' E mv /tmp /archive/run; fails mv $M/tmp $M/archive/run; says '` policy deletes' E mv /tmp /tmp2"),
    ("a lifecycle rule stays with its prefix",
     "stage next; E publish /next /$SITE
      fails mv $M/$SITE/b/c $M/$SITE/b/final; fails E mv --exchange /$SITE/b/c /$PLAIN; says 'lifecycle rule' E mv /$SITE/b /$SITE/final"),
    ("expiry spares small open files and locked ones",
     "E mkdir /aging; for f in open locked plain; do put /aging/$f; done; exec 3<$M/aging/open; sleep 3
      E lock /aging/locked -- sh -ec '. $0; E policy set --now /aging expire=1s; soon fails E stat /aging/plain; E policy unset /aging expire' $0
      E stat /aging/open; E stat /aging/locked"),
    ("the marker above a locked version goes, and its bucket stays",
     "E mkdir /$VAULT/d; put /$VAULT/d/f; E object-lock --for 1d /$VAULT/d/f; E rm -r /$VAULT/d; E mkdir /$VAULT/d
      undo $VAULT/d/f
      says COMPLIANCE s3 $VAULT/d/f -I; says 'cannot be removed' E rmdir /$VAULT; fails E rm -r /$VAULT; fails rmdir $M/$VAULT"),
    ("the guards end with a broken lock",
     "E mkdir /typo; E policy set /typo object-lock=on; put /typo/f; E object-lock --yes --for 2099-01-01 /typo/f; E rm /typo/f
      says 2099 E export add /typo $EXPORTED-typo; with_secret purge --yes --break-locks /typo
      fails says 2099 E export add /typo $EXPORTED-typo"),
    ("a rollback and a move fit a full quota",
     "E mkdir -p /full/sub; E grant member /full/sub reader; E quota set /full --bytes 900K; put /full/a 400K; put /full/b 400K
      E snapshot create s /full; E rm /full/b; put /full/c 400K; E sync --at s --delete eggs:/full eggs:/full
      fails E stat /full/c; E mv /full/b /full/sub/"),
    ("a move pushes nothing out of a limited history",
     "E mkdir -p /limited/sub; E grant member /limited/sub reader; E policy set /limited keep=1d; E quota set /limited --history 100K
      put /limited/gone; E rm /limited/gone; put /limited/f 200K; says 'would move into history' E mv /limited/f /limited/sub/"),
    ("a limit takes the old contents of hard links",
     "E mkdir /linked; E policy set /linked keep=1d; E quota set /linked --history 100K; put /linked/f; E ln /linked/f /linked/g
      for n in 1 2 3 4 5; do head -c 80K /dev/urandom >$M/linked/f; done; soon says '\"used_history_bytes\": 81920' E quota get --json /linked"),
    ("a rollback tells files with one CRC apart",
     "E mkdir /zipped; for f in one two; do head -c 2000 /dev/urandom | gzip -n >$f; touch -d @1 $f; done
      cp -p one $M/zipped/f; E snapshot create s /zipped; cp -p two $M/zipped/f; E sync --at s eggs:/zipped eggs:/zipped
      cmp one $M/zipped/f"),
    ("a move leaves a file that is being changed",
     "put /$PLAIN/log; exec 3<>$M/$PLAIN/log; sleep 3; says 'has not finished writing' E mv /$PLAIN/log /$TEAM/
      exec 3>&-; soon E mv /$PLAIN/log /$TEAM/"),
    ("the janitor removes the copy of a killed move",
     "E mkdir -p /killed/.eggs-moving-1-2/d /killed/.eggs-moving-1-2-mover; put /killed/.eggs-moving-1-2/d/f
      E policy set /killed/.eggs-moving-1-2-mover keep=0s; soon E rmdir /killed"),
    ("a copy is as private as its source",
     "put /$PLAIN/secret; E chmod 400 /$PLAIN/secret; s3 $PLAIN/copy -X PUT -H x-amz-copy-source:$PLAIN/secret
      copy_in_parts $PLAIN/secret $PLAIN/joined; test -z \"$(readable $PLAIN/copy $PLAIN/joined)\""),
    ("a writer moves settings to another area",
     "E mkdir /kept; E policy set /kept keep=3d; (EGGS_LOGIN_FILE=writer; E mv /kept /$TEAM/); says keep=3d E policy get /$TEAM/kept"),
    ("a purge elsewhere spares the versions of moved files",
     "E mkdir /bin /$SITE/old; put /$SITE/moved; put /$SITE/old/f; E mv /$SITE/moved /$SITE/old /bin/; E rm -r /bin/moved /bin/old
      E purge --yes /bin || true; for key in moved old/f; do says \"<Key>$key</Key>\" s3 $SITE?versions=; done
      E undelete -r /bin/old; E cat /bin/old/f; E purge --yes /bin/moved"),
    ("a revived prefix lacks the users that its bucket has dropped",
     "E mkdir /acl; E policy set /acl versioning=on; setfacl -m d:u:$OTHER:rx,d:o::- $M/acl; s3 acl/in/x -T $new
      test -n \"$(readable acl/in/x)\"; s3 acl/in/x -X DELETE; setfacl -R -x u:$OTHER,d:u:$OTHER $M/acl; undo acl/in/x
      s3 acl/in/x; test -z \"$(readable acl/in/x)\""),
    ("uploads in areas below a prefix are listed",
     "s3 $TEAM/b/part?uploads= -X POST; says b/part s3 $TEAM?uploads="),
    ("commands name the links that they carry",
     "E mkdir -p /draft/d; E policy set /draft keep=1d; E share /draft/d; says 'share rm' E publish /draft /live
      E rm -r /live/d; says 'share rm' E undelete -r /live/d --to /live/e"),
    ("the port of links has nothing else, and its zips can be streamed",
     "put \"/$SITE/Größe 10:30\" 70K; link=$(E share /$SITE --address http://$LINKS)
      visit() { curl -qsSf --noproxy '*' -H host:example.org \"$@\"; }
      fails visit $LINKS/api/v1/files?path=/; fails visit $LINKS/metrics; visit $LINKS/assets/shared.css; visit $link?zip >all.zip
      python3 -c 'import zipfile; zip = zipfile.ZipFile(\"all.zip\"); file = zip.getinfo(\"Größe 10:30\")
assert (file.compress_type, len(zip.read(file))) == (zipfile.ZIP_DEFLATED, 70 << 10)'"),
];

#[test]
fn features_interact_as_documented() {
    let links = reserve_port();
    let world = ModelCluster::start(&["--tier-interval=1s", &format!("--links-listen={links}")]);
    let round = ModelRound::begin(&world, 0);
    let mut failures = Vec::new();
    for (name, script) in CASES {
        let outcome = round.shell("admin", &format!("LINKS={links}; set -x; {script}"));
        let last = outcome.stderr.lines().rev().take(12).collect::<Vec<_>>();
        failures.extend((outcome.code != Some(0)).then(|| format!("{name}: {last:#?}")));
    }
    round.end();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
