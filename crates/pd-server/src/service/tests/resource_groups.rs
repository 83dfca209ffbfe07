//! Resource groups and their token buckets.

use prost::Message;
use proto::meta_storagepb::WatchRequest;
use proto::resource_manager::resource_manager_client::ResourceManagerClient;
use proto::resource_manager::*;
use test_pd::TestPd;
use tonic::transport::Channel;

use super::meta_storage;

type Client = ResourceManagerClient<Channel>;

async fn connect(pd: &TestPd) -> Client {
    Client::connect(format!("http://{}", pd.address)).await.unwrap()
}

fn group(name: &str, fill_rate: u64, burst_limit: i64) -> ResourceGroup {
    let settings = Some(TokenLimitSettings {
        fill_rate,
        burst_limit,
        max_tokens: 0.0,
    });
    ResourceGroup {
        name: name.to_owned(),
        mode: GroupMode::RuMode as i32,
        r_u_settings: Some(GroupRequestUnitSettings {
            r_u: Some(TokenBucket { settings, tokens: 0.0 }),
        }),
        priority: 8,
        ..ResourceGroup::default()
    }
}

async fn add(client: &mut Client, group: ResourceGroup) -> Option<Error> {
    let request = PutResourceGroupRequest { group: Some(group) };
    client.add_resource_group(request).await.unwrap().into_inner().error
}

async fn modify(client: &mut Client, group: ResourceGroup) -> Option<Error> {
    let request = PutResourceGroupRequest { group: Some(group) };
    client.modify_resource_group(request).await.unwrap().into_inner().error
}

async fn delete(client: &mut Client, name: &str) -> Option<Error> {
    let request = DeleteResourceGroupRequest {
        resource_group_name: name.to_owned(),
        keyspace_id: None,
    };
    client.delete_resource_group(request).await.unwrap().into_inner().error
}

async fn get(client: &mut Client, name: &str, with_ru_stats: bool) -> GetResourceGroupResponse {
    let request = GetResourceGroupRequest {
        resource_group_name: name.to_owned(),
        with_ru_stats,
        keyspace_id: None,
    };
    client.get_resource_group(request).await.unwrap().into_inner()
}

async fn names(client: &mut Client, keyspace: u32) -> Vec<String> {
    let request = ListResourceGroupsRequest {
        with_ru_stats: false,
        keyspace_id: Some(KeyspaceIdValue { value: keyspace }),
    };
    let groups = client.list_resource_groups(request).await.unwrap().into_inner().groups;
    groups.into_iter().map(|group| group.name).collect()
}

#[tokio::test]
async fn the_default_group_always_exists() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    let unlimited = group("default", 2_147_483_647, -1);
    assert_eq!(get(&mut client, "default", false).await.group, Some(unlimited));
    assert_eq!(modify(&mut client, group("default", 500, 500)).await, None);
    assert!(delete(&mut client, "default").await.is_some());
    assert_eq!(
        get(&mut client, "default", false).await.group,
        Some(group("default", 500, 500))
    );
    assert_eq!(names(&mut client, proto::NULL_KEYSPACE).await, ["default"]);
}

#[tokio::test]
async fn groups_are_durable_and_can_be_watched() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    let watch = WatchRequest {
        key: "resource_group/settings".into(),
        range_end: "resource_group/settingt".into(),
        ..WatchRequest::default()
    };
    let mut watch = meta_storage::connect(&pd).await.watch(watch).await.unwrap().into_inner();
    let missing = modify(&mut client, group("batch", 10, 10)).await.unwrap();
    assert!(missing.message.contains("resource group does not exist"));
    assert_eq!(add(&mut client, group("batch", 10, 10)).await, None);
    let event = watch.message().await.unwrap().unwrap().events.remove(0);
    assert_eq!(
        ResourceGroup::decode(event.kv.unwrap().value).unwrap(),
        group("batch", 10, 10)
    );
    assert_eq!(modify(&mut client, group("batch", 20, 20)).await, None);
    let mut tenant = group("tenant", 1, 1);
    tenant.keyspace_id = Some(KeyspaceIdValue { value: 10 });
    assert_eq!(add(&mut client, tenant).await, None);

    let (dir, _) = pd.stop().await;
    let pd = TestPd::start_in(dir, "127.0.0.1:0".parse().unwrap()).await;
    let mut client = connect(&pd).await;
    assert_eq!(get(&mut client, "batch", false).await.group, Some(group("batch", 20, 20)));
    assert_eq!(names(&mut client, proto::NULL_KEYSPACE).await, ["batch", "default"]);
    assert_eq!(names(&mut client, 10).await, ["default", "tenant"]);
    assert_eq!(names(&mut client, 1).await, ["default"]);
    assert_eq!(delete(&mut client, "batch").await, None);
    assert_eq!(get(&mut client, "batch", false).await.error, Some(missing));
}

#[tokio::test]
async fn invalid_groups_are_rejected_or_ignored() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    let changes: [fn(&mut ResourceGroup); 5] = [
        |group| group.name.clear(),
        |group| group.name = "n".repeat(33),
        |group| group.priority = 17,
        |group| group.set_mode(GroupMode::RawMode),
        |group| group.r_u_settings = None,
    ];
    for change in changes {
        let mut invalid = group("a", 1, 1);
        change(&mut invalid);
        assert!(add(&mut client, invalid.clone()).await.is_some(), "{invalid:?}");
    }
    meta_storage::put(
        &mut meta_storage::connect(&pd).await,
        "resource_group/settings/a",
        "not protobuf",
    )
    .await;
    assert_eq!(names(&mut client, proto::NULL_KEYSPACE).await, ["default"]);
    assert!(get(&mut client, "a", false).await.error.is_some());
}

#[tokio::test]
async fn token_requests_are_limited_and_counted() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    assert_eq!(add(&mut client, group("batch", 100, 100)).await, None);
    let request = |name: &str| TokenBucketRequest {
        resource_group_name: name.to_owned(),
        request: Some(token_bucket_request::Request::RuItems(token_bucket_request::RequestRu {
            request_r_u: vec![RequestUnitItem { r#type: 0, value: 1e6 }],
        })),
        consumption_since_last_request: Some(Consumption {
            r_r_u: 7.0,
            w_r_u: f64::NAN,
            ..Consumption::default()
        }),
        ..TokenBucketRequest::default()
    };
    let batch = TokenBucketsRequest {
        requests: ["default", "unknown", "batch"].map(request).into(),
        target_request_period_ms: 5000,
        client_unique_id: 1,
    };
    let mut stream = client
        .acquire_token_buckets(tokio_stream::once(batch))
        .await
        .unwrap()
        .into_inner();
    let response = stream.message().await.unwrap().unwrap();
    let grants = response.responses.iter().map(|response| {
        let grant = &response.granted_r_u_tokens[0];
        let bucket = grant.granted_tokens.unwrap();
        let settings = bucket.settings.unwrap();
        (bucket.tokens, grant.trickle_time_ms, settings.fill_rate, settings.burst_limit)
    });
    assert_eq!(grants.collect::<Vec<_>>(), [(1e6, 0, 0, -1), (600.0, 5000, 0, 100)]);
    let stats = get(&mut client, "batch", true).await.group.unwrap().ru_stats.unwrap();
    assert_eq!((stats.r_r_u, stats.w_r_u), (7.0, 0.0));
}

#[tokio::test]
async fn background_settings_are_rejected() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    let with_background = |job_types: &[&str]| ResourceGroup {
        background_settings: Some(BackgroundSettings {
            job_types: job_types.iter().map(ToString::to_string).collect(),
            utilization_limit: 0,
        }),
        ..group("default", 100, 100)
    };
    let error = modify(&mut client, with_background(&["ddl"])).await.unwrap();
    assert!(error.message.contains("BACKGROUND = NULL"), "{error:?}");
    assert_eq!(modify(&mut client, with_background(&[])).await, None);
}
