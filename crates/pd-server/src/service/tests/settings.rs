//! The external timestamp and the global configuration.

use super::*;

#[tokio::test]
async fn the_external_timestamp_only_advances_and_is_not_in_the_future() {
    let (_pd, mut client) = must_start().await;
    let get = GetExternalTimestampRequest { header: header() };
    let set = |timestamp| SetExternalTimestampRequest {
        header: header(),
        timestamp,
    };
    assert_eq!(
        client
            .get_external_timestamp(get.clone())
            .await
            .unwrap()
            .into_inner()
            .timestamp,
        0
    );
    must_be_ok(client.set_external_timestamp(set(100)).await.unwrap().into_inner().header);
    for (timestamp, text) in [(99, "must be greater"), (100, "must be greater"), (u64::MAX, "in the future")] {
        let header = client
            .set_external_timestamp(set(timestamp))
            .await
            .unwrap()
            .into_inner()
            .header;
        assert!(must_fail(header, ErrorType::InvalidValue).contains(text), "{timestamp}");
    }
    assert_eq!(client.get_external_timestamp(get).await.unwrap().into_inner().timestamp, 100);
}

#[tokio::test]
async fn global_config_is_stored_loaded_and_watched() {
    let (_pd, mut client) = must_start().await;
    let item = |name: &str, kind: EventType, payload: &'static str| GlobalConfigItem {
        name: name.to_owned(),
        kind: kind as i32,
        payload: payload.into(),
        ..GlobalConfigItem::default()
    };
    let store = |changes| StoreGlobalConfigRequest {
        changes,
        config_path: String::new(),
    };
    let as_value = GlobalConfigItem {
        value: "2".to_owned(),
        ..item("b", EventType::Put, "")
    };
    let changes = vec![item("a", EventType::Put, "1"), as_value];
    client.store_global_config(store(changes)).await.unwrap();

    let load = |names: &[&str]| LoadGlobalConfigRequest {
        names: names.iter().map(|name| name.to_string()).collect(),
        config_path: "/global/config/".to_owned(),
    };
    let named = client.load_global_config(load(&["b", "c"])).await.unwrap().into_inner().items;
    assert_eq!((&*named[0].name, &*named[0].value), ("b", "2"));
    assert_eq!(named[1].error.as_ref().unwrap().r#type(), ErrorType::GlobalConfigNotFound);
    let all = client.load_global_config(load(&[])).await.unwrap().into_inner();
    let expected = [("/global/config/a", "1"), ("/global/config/b", "2")];
    assert_eq!(all.items, expected.map(|(name, value)| item(name, EventType::Put, value)));

    client
        .store_global_config(store(vec![item("a", EventType::Delete, "")]))
        .await
        .unwrap();
    let watch = WatchGlobalConfigRequest {
        config_path: String::new(),
        revision: all.revision + 1,
    };
    let mut watch = client.watch_global_config(watch).await.unwrap().into_inner();
    let changes = watch.message().await.unwrap().unwrap().changes;
    assert_eq!(changes, [item("/global/config/a", EventType::Delete, "1")]);

    let too_many = client.load_global_config(load(&["a"; 129])).await;
    assert_eq!(too_many.unwrap_err().code(), Code::InvalidArgument);
}
