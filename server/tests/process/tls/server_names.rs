//! Server names that are not host names. rustls cannot send one, so `conformance certificates` covers the handshakes
//! that succeed.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;

use rustls::ClientConnection;

use super::{TestCa, wait_until_ready, with_client_tls};
use crate::member::TestDir;

#[tokio::test]
async fn server_name_with_a_port_gets_a_server_hello_and_stays_in_the_transcript() {
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new(directory.path());
    ca.issue("server", "server");
    let test_dir = with_client_tls(TestDir::new(directory.path()), &ca);
    let _member = test_dir.spawn();
    wait_until_ready(&test_dir).await;
    let config = Arc::new(detcd_common::tls::client::config(None, None, true).unwrap());
    let (mut client, mut hello) = (ClientConnection::new(config, "etcd-2379".try_into().unwrap()).unwrap(), Vec::new());
    client.write_tls(&mut hello).unwrap();
    let dash = hello.windows(5).position(|bytes| bytes == b"-2379").unwrap();
    hello[dash] = b':';
    let mut socket = TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap();
    socket.write_all(&hello).unwrap();
    // The client hashed the name before the change, so it derives other keys.
    let error = client.complete_io(&mut socket).unwrap_err();
    assert_eq!(error.downcast::<rustls::Error>().unwrap(), rustls::Error::DecryptError);

    let mut socket = TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap();
    socket.write_all(&[22, 3, 3, 0, 4, 1, 0, 0, 0]).unwrap();
    test_dir.wait_for_log(r#""cause":"protocol error""#).await;
}
