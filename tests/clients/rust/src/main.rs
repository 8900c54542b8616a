//! Runs the operations described in README.md with the Rust etcd-client crate.

use std::env;
use std::error::Error;
use std::fs;

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, EventType, Identity, PutOptions, TlsOptions, Txn, TxnOp,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (name, password) = (env::var("NAME")?, env::var("PASSWORD")?);
    let mut client = connect(&name, &password).await?;
    let key = format!("app/rust/{name}");

    client.put(key.as_str(), "one", None).await?;
    assert_eq!(value(&mut client, &key).await?.as_deref(), Some("one"));

    let mut events = client.watch(key.as_str(), None).await?;
    client.put(key.as_str(), "two", None).await?;
    let (watch, seen) = loop {
        let response = events.message().await?.ok_or("the watch stream ended")?;
        if let Some(event) = response.events().first() {
            break (response.watch_id(), (event.event_type(), event.kv().map(|kv| kv.value().to_vec())));
        }
    };
    assert_eq!(seen, (EventType::Put, Some(b"two".to_vec())));
    events.cancel(watch).await?;

    let lease = client.lease_grant(60, None).await?.id();
    let leased = format!("{key}/leased");
    client.put(leased.as_str(), "x", Some(PutOptions::new().with_lease(lease))).await?;
    assert_eq!(value(&mut client, &leased).await?.as_deref(), Some("x"));
    client.lease_revoke(lease).await?;
    assert_eq!(value(&mut client, &leased).await?, None);

    let compare = Compare::value(key.as_str(), CompareOp::Equal, "two");
    let put = TxnOp::put(key.as_str(), "three", None);
    assert!(client.txn(Txn::new().when([compare]).and_then([put])).await?.succeeded());
    assert_eq!(value(&mut client, &key).await?.as_deref(), Some("three"));

    let refused = client.put("other", "x", None).await.expect_err("the user has no permission for this key");
    assert!(refused.to_string().contains("permission denied"), "{refused}");
    Ok(())
}

/// Authenticates with the password if one is set, and otherwise with the client certificate.
async fn connect(name: &str, password: &str) -> Result<Client, Box<dyn Error>> {
    let file = |variable: &str| -> Result<Vec<u8>, Box<dyn Error>> { Ok(fs::read(env::var(variable)?)?) };
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(file("CA")?))
        .identity(Identity::from_pem(file("CERT")?, file("KEY")?));
    let mut options = ConnectOptions::new().with_tls(tls);
    if !password.is_empty() {
        options = options.with_user(name, password);
    }
    let address = format!("https://{}:{}", env::var("HOST")?, env::var("PORT")?);
    Ok(Client::connect([address], Some(options)).await?)
}

async fn value(client: &mut Client, key: &str) -> Result<Option<String>, Box<dyn Error>> {
    let response = client.get(key, None).await?;
    Ok(response.kvs().first().map(|kv| kv.value_str().map(str::to_owned)).transpose()?)
}
