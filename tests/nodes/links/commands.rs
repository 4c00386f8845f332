//! Linked clusters as an operator sees them: the commands, `status`, metrics and events.

use std::process::Command;

use crate::support::web::get;
use crate::support::{
    BINARY, Cluster, Scratch, TestNode, check_refusal, json, mainstay, read_jsonl, succeed, system, until, write_jsonl,
};

/// Adds the address of a node to a command, and a long timeout unless it has one.
fn at<'a>(node: &'a TestNode, command: &'a str) -> Vec<&'a str> {
    let timeout = (!command.contains("--timeout")).then_some("--timeout=60s");
    command.split(' ').chain(["--endpoints", &node.client]).chain(timeout).collect()
}

fn started(scratch: &Scratch) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.start();
    node
}

/// Waits until a command prints a text.
async fn until_says(node: &TestNode, command: &str, text: &str) {
    let run = || async { String::from_utf8(mainstay(&at(node, command)).stdout).unwrap() };
    until(&format!("{command} to say {text:?}"), run, |out| out.contains(text)).await;
}

fn invite(eu: &TestNode, scratch: &Scratch) -> String {
    let file = scratch.join("invitation");
    std::fs::write(&file, succeed(&at(eu, "link invite --name eu"))).unwrap();
    file.display().to_string()
}

#[tokio::test]
async fn an_operator_links_two_clusters_and_takes_back_a_value_that_lost() {
    let dirs = [Scratch::new(), Scratch::new()];
    let [mut eu, mut us] = dirs.each_ref().map(started);
    assert!(succeed(&at(&eu, "link list")).contains("no links"));
    succeed(&at(&eu, "put old 1"));
    let file = invite(&eu, &dirs[0]);
    let joined = json(&at(&us, &format!("link join {file} --name us")), &[0]);
    assert_eq!(joined["link"], "eu", "{joined}");
    assert_eq!(succeed(&at(&us, "get old")).trim(), "1");
    until_says(&eu, "status", "If region eu died now, us would miss no committed write.").await;

    us.stop();
    succeed(&at(&eu, "put cart/17 three"));
    until_says(&eu, "status", "(1 write).").await;
    until_says(&eu, "events", "the link to us is down").await;
    let list = json(&at(&eu, "link list"), &[3]);
    assert_eq!((&list["links"][0]["state"], &list["links"][0]["rpo_records"]), (&"down".into(), &1.into()), "{list}");
    let (_, metrics) = get(&eu, "/metrics");
    for line in ["link_up{link=\"us\"} 0.0", "link_rpo_records{link=\"us\"} 1.0", "link_rpo_objective_seconds 60.0"] {
        assert!(metrics.contains(&format!("mainstay_{line}\n")), "{line}: {metrics}");
    }
    check_refusal(&mainstay(&at(&eu, "link compare us --timeout 2s")), "compare", 8, &[]);

    eu.stop();
    us.start();
    succeed(&at(&us, "put cart/17 two"));
    eu.start();
    for node in [&eu, &us] {
        until_says(node, "link conflicts --prefix cart/", "two from us").await;
    }
    until_says(&eu, "get cart/17", "two").await;
    assert!(succeed(&at(&eu, "link conflicts --prefix other/")).contains("no conflicts"));
    let conflict = json(&at(&eu, "link conflicts"), &[0]);
    assert_eq!((&conflict["lost"], &conflict["lost_from"]), (&"three".into(), &"eu".into()), "{conflict}");
    let take = format!("link conflicts take {}", &conflict["id"].as_str().unwrap()[..6]);
    succeed(&at(&eu, &take));
    until_says(&us, "get cart/17", "three").await;
    check_refusal(&mainstay(&at(&eu, &take)), "a second take", 6, &["has changed"]);
    assert_eq!(json(&at(&us, "link compare eu"), &[0])["differences"], 0);

    check_refusal(&mainstay(&at(&eu, "link remove us")), "remove", 2, &["--yes"]);
    succeed(&at(&eu, "link remove us --yes"));
    assert!(succeed(&at(&eu, "link list")).contains("no links"));
}

#[tokio::test]
async fn a_cluster_with_keys_joins_and_imports_them_again() {
    let dirs = [Scratch::new(), Scratch::new()];
    let [eu, us] = dirs.each_ref().map(started);
    for (node, put) in [(&eu, "put a eu"), (&eu, "put b eu"), (&us, "put a us"), (&us, "put b us"), (&us, "put c us")] {
        succeed(&at(node, put));
    }
    let saved = dirs[1].join("saved.jsonl");
    std::fs::write(&saved, succeed(&at(&us, "export"))).unwrap();
    let join = format!("link join {}", saved.display());
    check_refusal(&mainstay(&at(&us, &join)), "no invitation", 2, &["no complete invitation"]);
    let join = format!("link join {} --name us", invite(&eu, &dirs[0]));
    assert!(String::from_utf8_lossy(&mainstay(&at(&us, &join)).stderr).contains("has 3 keys"));
    let asked = system::in_terminal(Command::new(BINARY).args(at(&us, &format!("{join} --replace"))), "\n");
    assert!(String::from_utf8_lossy(&asked.stderr).contains("nothing was changed"), "{asked:?}");
    succeed(&at(&us, &format!("{join} --replace")));
    let imported = json(&at(&us, &format!("import {} --if-absent", saved.display())), &[0]);
    assert_eq!((&imported["records"], &imported["left_out"]), (&1.into(), &2.into()), "{imported}");
    until_says(&eu, "get c", "us").await;
    let values = |node| read_jsonl(&succeed(&at(node, "export"))).into_values().collect::<Vec<_>>();
    assert_eq!(values(&us), ["eu", "eu", "us"]);

    // One write cannot delete this many keys of a linked cluster.
    write_jsonl(&saved, &(0..10_001).map(|n| (format!("many/{n}"), String::new())).collect());
    succeed(&at(&eu, &format!("import {} --batch-records 1000", saved.display())));
    let deleted = mainstay(&at(&eu, "delete --prefix many/ --yes"));
    assert!(String::from_utf8_lossy(&deleted.stderr).contains("deleted 10001 keys in several writes"), "{deleted:?}");
    succeed(&at(&eu, "put end 1"));
    until_says(&us, "get end", "1").await;
    assert_eq!([values(&eu), values(&us)], [["eu", "eu", "us", "1"]; 2]);
}

#[tokio::test]
async fn a_cluster_without_tls_joins_one_with_tls_only_if_the_invitation_allows_it() {
    let dirs = [Scratch::new(), Scratch::new()];
    let mut eu = Cluster::with_tls(&dirs[0], 1);
    let us = started(&dirs[1]);
    eu.start();
    let at_eu = |command: &str| {
        let command = format!("{command} --tls-cert {}", eu.certificate.as_ref().unwrap().display());
        mainstay(&at(&eu.nodes[0], &command)).stdout
    };
    let file = dirs[0].join("invitation");
    let join = |invite: &str, flags: &str| {
        std::fs::write(&file, at_eu(invite)).unwrap();
        mainstay(&at(&us, &format!("link join {} --name us{flags}", file.display())))
    };
    // Only the protected cluster can consent.
    let refused = join("link invite --name eu", " --insecure");
    check_refusal(&refused, "a join", 1, &["does not use TLS", "link invite --insecure"]);
    assert!(String::from_utf8_lossy(&at_eu("link list")).contains("no links"));
    let joined = join("link invite --name eu --insecure", "");
    let warning = "warning: link eu: this cluster does not use TLS";
    assert!(joined.status.success() && String::from_utf8_lossy(&joined.stderr).contains(warning), "{joined:?}");
    assert!(String::from_utf8_lossy(&at_eu("link list")).contains("warning: link us: that cluster does not use TLS"));
}
