//! Tests for the connection limit and idle connections.

use super::*;

#[tokio::test]
async fn stops_at_connection_limit() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (no_permits, stop) = (Arc::new(Semaphore::new(0)), CancellationToken::new());
    stop.cancel();
    let next =
        tokio::time::timeout(Duration::from_secs(20), accept_next(&listener, &no_permits, &stop))
            .await;
    assert!(next.expect("shutdown should interrupt the wait for a permit").is_none());
}

#[tokio::test]
async fn silent_client_releases_permit() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let (permits, never) = (Arc::new(Semaphore::new(1)), CancellationToken::new());
    let permit = Arc::clone(&permits).acquire_owned().await.unwrap();
    let served = connection(stream, Router::new(), permit, Duration::from_millis(50), never);
    tokio::time::timeout(Duration::from_secs(20), served)
        .await
        .expect("the idle connection should time out");
    assert_eq!(permits.available_permits(), 1);
}
