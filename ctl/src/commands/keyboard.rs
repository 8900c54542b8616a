//! Lets the user quit a full-screen command with `q`.

use std::io::{Read as _, stdin};

use rustix::termios::{self, LocalModes, OptionalActions, Termios};

/// Delivers keys unbuffered and without echo. Restores the terminal's mode on drop.
pub(super) struct Keyboard(Termios);

impl Keyboard {
    /// Returns `None` unless stdin is a terminal and this process is in its foreground.
    pub(super) fn open() -> Option<Self> {
        termios::tcgetpgrp(stdin()).ok().filter(|group| *group == rustix::process::getpgrp())?;
        let original = termios::tcgetattr(stdin()).ok()?;
        let mut mode = original.clone();
        mode.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        termios::tcsetattr(stdin(), OptionalActions::Now, &mode).ok()?;
        Some(Self(original))
    }

    /// Waits for `q`, or for the terminal to close.
    pub(super) async fn quit(&self) {
        let read = || stdin().lock().bytes().map_while(Result::ok).find(|key| key.eq_ignore_ascii_case(&b'q'));
        let _ = tokio::task::spawn_blocking(read).await;
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = termios::tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}
