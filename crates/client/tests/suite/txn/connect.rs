//! Connecting to a cluster.

use super::*;

#[tokio::test]
async fn address_of_a_store_is_reported_as_not_pd() {
    let (_fake, client) = start_v1().await;
    let store = client.pd().store(base::StoreId(1)).await.expect("the store exists").0.address;
    let connect = async |endpoints: &[&str]| TxnClient::connect(endpoints, ClientOptions::default()).await;
    let error = connect(&[&store]).await.err().expect("is not PD");
    assert_eq!(error.hint(), Hint::Configuration);
    assert!(error.to_string().contains("not a placement driver"), "{error}");
    connect(&[&store, &client.pd().leader_url()])
        .await
        .expect("one endpoint is PD");
}
