//! Tests a service registration, written with `etcd-client`, against lease expiry. Then times starts and resets.

use std::error::Error;
use std::time::Instant;

use detcd_embed::{Fault, TestCluster};
use etcd_client::{Client, PutOptions};

const ROUNDS: usize = 21;

async fn register(client: &mut Client) -> Result<i64, etcd_client::Error> {
    let lease = client.lease_grant(3600, None).await?.id();
    client.put("/services/api", "10.0.0.1:80", Some(PutOptions::new().with_lease(lease))).await?;
    Ok(lease)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut cluster = TestCluster::start(1).await?;
    let mut client = Client::connect(cluster.endpoints(), None).await?;
    let lease = register(&mut client).await?;
    assert_eq!(client.get("/services/api", None).await?.count(), 1);

    cluster.inject(Fault::ExpireLease(lease)).await?;
    assert_eq!(client.get("/services/api", None).await?.count(), 0);
    println!("the registration expired with its lease");

    print_times(1).await?;
    print_times(3).await
}

async fn print_times(members: usize) -> Result<(), Box<dyn Error>> {
    let (mut starts, mut resets) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let started = Instant::now();
        let mut cluster = TestCluster::start(members).await?;
        starts.push(started.elapsed());
        register(&mut Client::connect(cluster.endpoints(), None).await?).await?;
        let started = Instant::now();
        cluster.reset().await?;
        resets.push(started.elapsed());
    }
    starts.sort();
    resets.sort();
    println!("cluster of {members}: median start {:.1?}, median reset {:.1?}", starts[ROUNDS / 2], resets[ROUNDS / 2]);
    Ok(())
}
