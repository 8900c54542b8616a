//! Runs the same tests on this system's calls and on the fallbacks.

macro_rules! contract {
    ($name:ident, $module:path) => {
        mod $name {
            use std::os::unix::fs::FileExt as _;
            use std::sync::{Arc, mpsc};
            use std::time::Duration;

            use $module as system;

            const SHORT: Duration = Duration::from_millis(10);
            const TIMEOUT: Duration = Duration::from_secs(60);

            #[test]
            fn timer_fires_once_per_start_unless_cancelled() {
                let (timer, (sender, fired)) = (Arc::new(system::Timer::new().unwrap()), mpsc::channel());
                timer.start(SHORT);
                timer.cancel();
                let waiter = Arc::clone(&timer);
                std::thread::spawn(move || {
                    for _ in 0..2 {
                        waiter.wait();
                        sender.send(()).unwrap();
                    }
                });
                for _ in 0..2 {
                    assert!(fired.recv_timeout(5 * SHORT).is_err());
                    timer.start(100 * TIMEOUT);
                    assert!(fired.recv_timeout(SHORT).is_err());
                    timer.start(SHORT);
                    fired.recv_timeout(TIMEOUT).unwrap();
                }
            }

            #[tokio::test]
            #[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
            async fn every_signal_wakes_the_poller() {
                let (event, interest) = (system::Event::new().unwrap(), tokio::io::Interest::READABLE);
                // SAFETY: `Event` owns its descriptor.
                let event = unsafe { tokio::io::unix::AsyncFd::register_with_interest(event, interest) }.unwrap();
                // More signals than a socket buffers.
                for _ in 0..10_000 {
                    event.get_ref().signal().unwrap();
                    let mut guard = tokio::time::timeout(TIMEOUT, event.readable()).await.unwrap().unwrap();
                    event.get_ref().reset();
                    guard.clear_ready();
                }
            }

            #[test]
            fn appended_bytes_are_reported_as_data() {
                let (file, mut read) = (tempfile::tempfile().unwrap(), [0; 5]);
                system::allocate(&file, 0..1 << 20).unwrap();
                system::Direct::default().append(&file, b"entry", 5000).unwrap();
                let data = system::data_from(&file, 0).unwrap().unwrap();
                assert!(data.contains(&5000) && data.contains(&5004), "{data:?}");
                file.read_exact_at(&mut read, 5000).unwrap();
                assert_eq!(&read, b"entry");
            }
        }
    };
}

contract!(native, crate::platform);
contract!(fallback, crate::platform::portable);
