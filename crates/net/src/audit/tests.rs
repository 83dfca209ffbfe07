//! Changes are logged, and lines name the caller without showing keys or values.

use prost::Message;
use proto::{etcdserverpb, pdpb};

use super::*;

#[test]
fn every_http_write_is_audited() {
    for path in ["/pd/api/v1/config", "/log-level", "/a/future/route"] {
        for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            assert!(Change::of(&method, path, None).is_some(), "{method} {path}");
        }
        assert!(Change::of(&Method::GET, path, None).is_none());
    }
}

fn describe<M: Message + Default + std::fmt::Debug>(message: &M) -> String {
    redact::message::<M>(&[vec![0; 5], message.encode_to_vec()].concat()).unwrap()
}

#[test]
fn keys_and_values_are_hidden() {
    let put = describe(&etcdserverpb::PutRequest {
        key: r#"a"secret\"#.into(),
        value: r#"\" b"secret"#.into(),
        lease: 7,
        ..Default::default()
    });
    assert!(
        put.starts_with("PutRequest { key: <hidden>, value: <hidden>, lease: 7"),
        "{put}"
    );
    let safe_point = describe(&pdpb::UpdateServiceGcSafePointRequest {
        service_id: "cdc".into(),
        ..Default::default()
    });
    assert!(safe_point.contains("cdc"), "{safe_point}");

    let rule = br#"[{"start_key": "secret", "end_key": "", "keys": ["secret"], "max-keys": 3, "labels": [{"key": "zone"}]}]"#;
    let shown = serde_json::from_str::<serde_json::Value>(&redact::json(rule).unwrap()).unwrap();
    let expected = serde_json::json!([
        {"start_key": "<hidden>", "end_key": "", "keys": ["<hidden>"], "max-keys": 3, "labels": [{"key": "zone"}]}
    ]);
    assert_eq!(shown, expected);
}

#[test]
fn a_registration_is_one_short_line() {
    let mut request = proto::pdpb::PutStoreRequest::default();
    let store = request.store.insert(Default::default());
    (store.id, store.address, store.status_address) = (4, "db:1".into(), "db:2".into());
    let (key, value) = ("zone".into(), "a\nb".into());
    store.labels.push(proto::metapb::StoreLabel { key, value });
    let text = redact::registration(&[vec![0; 5], request.encode_to_vec()].concat()).unwrap();
    assert_eq!(text, r#""store 4 at db:1, status at db:2, labels zone=a\nb""#);
}

#[test]
fn large_or_malformed_bodies_are_described_by_size() {
    let mut body = Captured::default();
    body.append(b"secret");
    assert_eq!(body.describe(redact::json).unwrap(), "<6 bytes>");
    body.append(&[b' '; BODY_BYTES_MAX]);
    assert_eq!(body.start.len(), 6);
    assert_eq!(body.describe(|_| Some("shown".into())).unwrap(), "<65542 bytes>");
}

#[test]
fn only_peers_may_name_another_caller() {
    for (may_forward, expected) in [(true, "ops@10.0.0.9:1"), (false, "app@127.0.0.1:2")] {
        let auditor = Auditor::new(Some(&["app".into()]), Some(([127, 0, 0, 1], 2).into()), may_forward);
        let request = Request::post("/pd/api/v1/config").header(CALLER_HEADER, "ops@10.0.0.9:1");
        let mut request = request.body(Body::empty()).unwrap();
        let recording = auditor.begin(&mut request, None).unwrap();
        assert_eq!(request.headers()[CALLER_HEADER], expected);
        assert_eq!(recording.0.lock().origin.is_some(), may_forward);
    }
}

#[test]
fn repeats_are_limited_per_caller_action_and_window() {
    let (mut repeats, start) = (Repeats::default(), MonoTime(1));
    let admitted = (0..20).filter(|_| repeats.admit(start, "a", "Put")).count();
    assert_eq!(admitted, REPEATS_MAX as usize);
    assert!(repeats.admit(start, "b", "Put") && repeats.admit(start, "a", "Txn"));
    assert!(repeats.admit(start + WINDOW, "a", "Put"));
    (0..1000).for_each(|n| _ = repeats.admit(start + WINDOW, "a", &n.to_string()));
    assert_eq!(repeats.counts.len(), COUNTS_MAX + 1);
}
