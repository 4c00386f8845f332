//! What commands say about buckets with versions, without them, and without the rights for them. `tests/procedures.sh` restores from
//! real versions.

use std::process::{Command, Output};

use mainstay_bucket::{Answer, Bucket, Request};

use crate::support::stores::no_cloud;
use crate::support::{BINARY, Scratch, TestNode, check_refusal, json, read_jsonl, succeed, until};

const PAST: [&str; 2] = ["--repository-at", "-1h"];
const TOKEN: &str = "a-session-token";

fn run(args: &[&str], url: &str) -> Output {
    let mut command = Command::new(BINARY);
    command.args(args).args(["--repository", url]).envs(no_cloud()).env("AWS_SESSION_TOKEN", TOKEN).output().unwrap()
}

/// Asserts that each command with `--repository-at` fails with these texts, and prints no part of a signed URL.
fn all_refuse(url: &str, says: &[&str]) {
    let scratch = Scratch::new();
    let copy = scratch.bucket();
    for command in [
        &["restore", "--to-latest", "--prefix", ""][..],
        &["backup", "list"],
        &["backup", "verify"],
        &["backup", "copy", "--to", &copy],
    ] {
        let out = run(&[command, &PAST].concat(), url);
        check_refusal(&out, &command.join(" "), 1, says);
        let text = String::from_utf8_lossy(&out.stderr);
        assert!(!text.contains("X-Amz-") && !text.contains(TOKEN), "{text}");
    }
}

fn versioning(status: &str) -> Answer {
    Answer::new(200, format!("<VersioningConfiguration>{status}</VersioningConfiguration>"))
}

fn denied() -> Answer {
    Answer::refusal(403, "AccessDenied", "Access Denied")
}

fn asks(request: &Request, what: &str) -> bool {
    request.parameter(what).is_some()
}

/// Archives the key `key` with a node, and stops that.
fn fill(scratch: &Scratch, args: &[&str], env: &[(&str, &str)]) {
    let mut node = TestNode::new(scratch, 1, args);
    node.env.extend(env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    node.start();
    succeed(&["put", "key", "value", "--ack", "archived", "--endpoints", &node.client]);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.stop();
}

#[test]
fn an_earlier_time_never_falls_back_to_the_current_objects() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    fill(&scratch, &["--repository", &bucket.url()], &[]);
    bucket.answer(|request| asks(request, "versioning").then(|| versioning("")));
    all_refuse(&bucket.url(), &["never kept any", "restore from a copy"]);
    let listing = "<ListVersionsResult><IsTruncated>false</IsTruncated><Version><Key>repo.json</Key><VersionId>1</VersionId>\
                   <LastModified>2020-01-01T00:00:00Z</LastModified><Size>1</Size></Version></ListVersionsResult>";
    for right in ["versioning", "versions", "versionId"] {
        bucket.answer(move |request| match () {
            () if asks(request, right) => Some(denied()),
            () if asks(request, "versioning") => Some(versioning("<Status>Enabled</Status>")),
            () => asks(request, "versions").then(|| Answer::new(200, listing)),
        });
        all_refuse(&bucket.url(), &["s3:ListBucketVersions, s3:GetObjectVersion and s3:GetBucketVersioning"]);
    }
}

#[test]
fn the_flag_is_refused_where_it_cannot_work() {
    let scratch = Scratch::new();
    for url in [&scratch.bucket(), "gs://bucket/prod"] {
        all_refuse(url, &["only from s3://", "restore from a copy"]);
    }
    let url = Bucket::start().url();
    let restore = ["restore", "--to-latest", "--data", "unused"];
    check_refusal(
        &run(&[&restore[..], &PAST, &["--instant"]].concat(), &url),
        "--instant",
        2,
        &["cannot be used with"],
    );
    let future = run(&[&restore[..], &["--repository-at", "2999-01-01T00:00:00Z"]].concat(), &url);
    check_refusal(&future, "a time in the future", 2, &["in the future"]);
}

#[tokio::test]
async fn a_deleted_repository_is_named_without_the_right_to_list_versions() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let restore = || run(&["restore", "--to-latest", "--prefix", ""], &bucket.url());
    bucket.answer(|request| asks(request, "versions").then(denied));
    check_refusal(&restore(), "a wrong URL", 1, &["check the URL and its prefix"]);
    let objects = bucket.another_port();
    bucket.answer(move |request| match request.object() == "repo.json" && objects.names("repo.json").is_empty() {
        true if request.method == "HEAD" => Some(Answer::new(404, "").with("x-amz-delete-marker", true)),
        _ => asks(request, "versions").then(denied),
    });
    check_refusal(&restore(), "a deleted repository", 1, &["was deleted", "--repository-at"]);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket.url()]);
    node.start();
    until("a warning", async || node.log(), |log| log.contains("--repository-at")).await;
    succeed(&["put", "key", "value", "--ack", "archived", "--endpoints", &node.client]);
}

#[test]
fn doctor_states_what_protects_a_bucket_and_keeps_its_exit_code() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    fill(&scratch, &["--repository", &bucket.url()], &[]);
    let data = scratch.join("doctor").display().to_string();
    let until =
        |date| Answer::new(200, format!("<Retention><RetainUntilDate>{date}T00:00:00Z</RetainUntilDate></Retention>"));
    let enabled = versioning("<Status>Enabled</Status>");
    let no_lock = Answer::refusal(404, "NoSuchObjectLockConfiguration", "");
    for (versions, lock, says) in [
        (versioning(""), no_lock.clone(), ["keeps no versions", "cannot be brought back"]),
        (versioning("<Status>Suspended</Status>"), no_lock.clone(), ["versioning is suspended", "has no lock"]),
        (enabled.clone(), Answer::refusal(501, "NotImplemented", ""), ["keeps old versions", "does not tell"]),
        (enabled.clone(), no_lock, ["keeps old versions", "has no lock"]),
        (enabled.clone(), until("2999-03-04"), ["keeps old versions", "locked until 2999-03-04"]),
        (enabled, until("2001-03-04"), ["keeps old versions", "ended at 2001-03-04"]),
        (
            denied(),
            denied(),
            ["unknown without the right s3:GetBucketVersioning", "unknown without the right s3:GetObjectRetention"],
        ),
    ] {
        bucket.answer(move |request| {
            asks(request, "versioning")
                .then(|| versions.clone())
                .or_else(|| asks(request, "retention").then(|| lock.clone()))
        });
        let report = json(&["doctor", "--data", &data, "--repository", &bucket.url()], &[0, 3, 4]);
        let found = report["findings"].as_array().unwrap().iter().find(|f| f["check"] == "versions").unwrap();
        assert!(found["result"] == "ok" && says.iter().all(|part| found.to_string().contains(part)), "{found}");
    }
}

#[test]
fn doctor_accepts_a_slow_store_whose_listings_include_the_name_after_which_they_start() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    bucket.set(mainstay_bucket::Behavior {
        inclusive: true,
        delay: std::time::Duration::from_millis(250),
        ..Default::default()
    });
    let data = scratch.join("doctor").display().to_string();
    let report = json(&["doctor", "--data", &data, "--repository", &bucket.url(), "--timeout", "5s"], &[0, 3, 4]);
    let found = report["findings"].as_array().unwrap().iter().find(|f| f["check"] == "repository").unwrap();
    assert_eq!(found["result"], "ok", "{found}");
}

#[test]
fn commands_that_only_read_get_past_a_stray_object_among_the_keys() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let [key, new] = ["backup.key", "new.key"].map(|name| scratch.join(name).display().to_string());
    [&key, &new].iter().for_each(|file| _ = succeed(&["backup", "create-key", file]));
    fill(&scratch, &["--repository", &bucket.url(), "--key-file", &key], &[]);
    bucket.edit(|objects| objects.insert("keys/0000000000000002".to_owned(), objects["repo.json"].clone()));
    let copy = scratch.bucket();
    let data = scratch.join("instant").display().to_string();
    for (command, code) in [
        (&["restore", "--to-latest", "--prefix", "key"][..], 3),
        (&["backup", "list"], 0),
        (&["backup", "copy", "--to", &copy], 0),
        (&["backup", "verify"], 4),
        (&["restore", "--to-latest", "--instant", "--data", &data], 1),
        (&["backup", "prune", "--keep", "1d"], 1),
        (&["backup", "change-key", &new], 1),
    ] {
        let out = run(&[command, &["--key-file", &key]].concat(), &bucket.url());
        let text = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.code() == Some(code) && text.contains("keys/0000000000000002"), "{command:?}: {out:?}");
        assert_eq!(text.contains("uses the older data keys"), code != 1, "{command:?}: {text}");
    }
}

#[test]
fn a_refused_key_leads_to_the_runbook() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let [key, other] = ["backup.key", "other.key"].map(|name| scratch.join(name).display().to_string());
    [&key, &other].iter().for_each(|file| _ = succeed(&["backup", "create-key", file]));
    fill(&scratch, &["--repository", &bucket.url(), "--key-file", &other], &[]);
    let refused = run(&["restore", "--to-latest", "--prefix", "", "--key-file", &key], &bucket.url());
    check_refusal(&refused, "another key", 1, &["needs key", "--key-file", "mainstay runbook backups-deleted"]);
}

#[test]
fn every_upload_asks_for_the_key_in_kms() {
    const KEY: &str = "arn:aws:kms:eu-west-1:111122223333:key/1";
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let starts_object = |r: &Request| r.method == "PUT" && !asks(r, "partNumber") || asks(r, "uploads");
    let env = [("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), ("AWS_SSE_KMS_KEY_ID", KEY)];
    fill(&scratch, &["--repository", &bucket.url()], &env);
    // It also uploads in parts.
    let doctor = ["doctor", "--data", scratch.path().to_str().unwrap(), "--repository", &bucket.url()];
    Command::new(BINARY).args(doctor).envs(no_cloud()).envs(env).output().unwrap();
    let uploads: Vec<_> = bucket.requests().into_iter().filter(starts_object).collect();
    assert!(uploads.iter().any(|r| asks(r, "uploads")) && uploads.iter().any(|r| r.object().starts_with("wal/")));
    for upload in uploads {
        let header = |name| upload.headers.get(name).map(String::as_str);
        let found = ["x-amz-server-side-encryption", "x-amz-server-side-encryption-aws-kms-key-id"].map(header);
        assert_eq!(found, [Some("aws:kms"), Some(KEY)], "{upload:?}");
    }
    // S3 rejects a read that has these headers.
    let is_encrypted = |r: &Request| r.headers.contains_key("x-amz-server-side-encryption");
    assert!(!bucket.requests().iter().any(|r| ["GET", "HEAD"].contains(&r.method.as_str()) && is_encrypted(r)));
    let restored = run(&["restore", "--to-latest", "--prefix", "key"], &bucket.url());
    assert_eq!(read_jsonl(&String::from_utf8_lossy(&restored.stdout))["key"], "value");
}
