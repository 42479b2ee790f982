//! What MinIO cannot be made to do: unsafe keys, sources that change at the worst moment, and instance roles.

use object_store::client::{HttpRequestBody, HttpService};
use starling_data::ErrorKind;
use starling_http::{Client, Proxies, Url};
use starling_model::flow::{Class, Flow};

use super::minio::{ACCESS_KEY, section};
use super::proxy::{Action, Proxy, Seen, error};
use super::{Peer, content};
use crate::connector::Connector;

type Answer = fn() -> Action;

fn page(objects: &[(&str, &str)], more: &str) -> Action {
    let entry = |(key, content): &(&str, &str)| {
        format!(
            "<Contents><Key>{key}</Key><Size>{}</Size><ETag>\"1\"</ETag>\
             <LastModified>2020-01-01T00:00:00Z</LastModified></Contents>",
            content.len()
        )
    };
    let entries: String = objects.iter().map(entry).collect();
    Action::Reply(200, format!("<ListBucketResult>{entries}{more}</ListBucketResult>"))
}

/// A bucket with these objects.
fn bucket(objects: &[(&'static str, &'static str)]) -> impl FnMut(&Seen) -> Action + Send + use<> {
    let objects = objects.to_vec();
    move |seen| match seen.line.split_once(" /bucket/") {
        None => page(&objects, ""),
        Some((_, asked)) => match objects.iter().find(|(key, _)| *key == asked) {
            Some((_, content)) => Action::Object { etag: "\"1\"", content },
            None => error(404, "NoSuchKey"),
        },
    }
}

#[tokio::test]
async fn folder_markers_become_folders_and_unsafe_keys_are_refused() {
    let server = Proxy::start(None).await;
    let peer = Peer::new(&section(&server.endpoint));
    server.rule(bucket(&[
        ("p/", ""),
        ("p/bare/", ""),
        ("p/d", ""),
        ("p/d/", ""),
        ("p/d/x", "x"),
        ("p/e", ""),
    ]));
    let tree = content(&peer.import("s3://bucket/p/").await.unwrap()).await;
    assert_eq!(tree.keys().collect::<Vec<_>>(), ["bare/", "d/", "d/x", "e"]);
    let long: &str = format!("p/{}", "n".repeat(256)).leak();
    for (keys, part) in [
        (["p/a", "p/../b"], "not a safe path"),
        (["p/a", "p/a//b"], "not a safe path"),
        (["p/a", "p/a/b"], "both a file and a folder"),
        (["p/a/b", "p/a"], "both a file and a folder"),
        (["p/a", "q/b"], "outside the prefix"),
        (["p/a", long], "255 bytes"),
    ] {
        server.rule(bucket(&keys.map(|key| (key, "x"))));
        let said = peer.import("s3://bucket/p/").await.unwrap_err().message;
        assert!(said.contains(part), "{keys:?}: {said}");
    }
}

#[tokio::test]
async fn a_source_that_changes_or_a_listing_that_cannot_go_on_is_an_error() {
    let server = Proxy::start(None).await;
    let peer = Peer::new(&section(&server.endpoint));
    let reads: [(Answer, &str); 3] = [
        (|| error(412, "PreconditionFailed"), "changed during"),
        (|| Action::Object { etag: "\"2\"", content: "new" }, "changed during"),
        (|| error(404, "NoSuchKey"), "was deleted"),
    ];
    for (read, part) in reads {
        server.rule(move |seen| if seen.line.contains('?') { page(&[("a", "old")], "") } else { read() });
        let error = peer.import("s3://bucket").await.unwrap_err();
        assert!(error.kind == ErrorKind::Changed && error.message.contains(part), "{error}");
    }
    let listings: [(Answer, &str); 3] = [
        (|| page(&[("a", "a")], "<IsTruncated>true</IsTruncated>"), "cannot continue"),
        (|| page(&[], "<NextContinuationToken>t</NextContinuationToken>"), "repeats a page"),
        (|| error(200, "InternalError"), "not a whole listing"),
    ];
    for (listing, part) in listings {
        server.rule(move |_| listing());
        let said = peer.import("s3://bucket").await.unwrap_err().message;
        assert!(said.contains(part), "{said}");
    }
    assert_eq!(peer.store.list(), []);
}

#[tokio::test]
async fn an_error_does_not_repeat_what_the_server_echoes() {
    let server = Proxy::start(None).await;
    server.rule(|seen| {
        let echo = seen.header("authorization");
        Action::Reply(403, format!("<Error><Code>InvalidAccessKeyId</Code><Message>{echo}</Message></Error>"))
    });
    let said = Peer::new(&section(&server.endpoint)).import("s3://bucket/x").await.unwrap_err().message;
    assert!(server.seen("GET")[0].header("authorization").contains(ACCESS_KEY));
    assert!(said.contains("InvalidAccessKeyId") && !said.contains(ACCESS_KEY), "{said}");
}

#[tokio::test]
async fn nothing_is_sent_without_a_store_that_allows_it() {
    let server = Proxy::start(None).await;
    let peer = Peer::new(&(section(&server.endpoint) + "mesh_regions = 'us'"));
    assert!(peer.import("s3://other/x").await.unwrap_err().message.contains("Add an [[s3]] section"));
    let flow = Flow { regions: vec!["eu".into()], ..Flow::new(Class::Result, "t", "test") };
    let (tree, to) = (peer.tree(&[]).await, "s3://bucket".parse().unwrap());
    assert!(peer.s3.export(&tree, &to, &flow, &|_| {}).await.unwrap_err().message.contains("job's regions"));
    assert!(server.seen("").is_empty());
}

#[tokio::test]
async fn the_connector_reaches_only_its_own_servers() {
    let (own, other) = (Proxy::start(None).await, Proxy::start(None).await);
    let url: Url = own.endpoint.parse().unwrap();
    let connector = Connector(vec![(url.clone(), Client::for_url(&url, None, Proxies::default()).unwrap())]);
    let request = hyper::Request::get(&other.endpoint).body(HttpRequestBody::empty()).unwrap();
    assert!(connector.call(request).await.unwrap_err().to_string().contains("not configured"));
    assert!(own.seen("").is_empty() && other.seen("").is_empty());
}

#[tokio::test]
async fn requests_are_unsigned_if_anonymous_and_signed_by_the_role_if_that_is_asked_for() {
    let (server, metadata) = (Proxy::start(None).await, Proxy::start(None).await);
    let store = format!("[s3]\nendpoint = '{}'\nbuckets = 'bucket'\n", server.endpoint);
    server.rule(bucket(&[("a", "a")]));
    Peer::new(&format!("{store}anonymous = true")).import("s3://bucket").await.unwrap();
    assert!(server.seen("").iter().all(|seen| seen.header("authorization").is_empty()));

    server.rule(bucket(&[("a", "a")]));
    metadata.rule(|seen| {
        let keys =
            r#"{"AccessKeyId":"ROLE","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}"#;
        Action::Reply(200, if seen.line.ends_with("/name") { keys } else { "name" }.into())
    });
    let peer =
        Peer::new(&format!("{store}instance_role = true\nmetadata_endpoint = '{}'", metadata.endpoint));
    peer.import("s3://bucket").await.unwrap();
    let read = &server.seen("GET /bucket/a")[0];
    assert!(read.header("authorization").contains("=ROLE/") && read.header("x-amz-security-token") == "t");
}
