//! Lets the user quit a full-screen command with `q`.

use std::io::{Read as _, stdin};

use nix::sys::termios::{self, LocalFlags, SetArg, Termios};
use nix::unistd::{getpgrp, tcgetpgrp};

/// Delivers keys unbuffered and without echo. Restores the terminal's mode on drop.
pub(super) struct Keyboard(Termios);

impl Keyboard {
    /// Returns `None` unless stdin is a terminal and this process is in its foreground.
    pub(super) fn open() -> Option<Self> {
        tcgetpgrp(stdin()).ok().filter(|group| *group == getpgrp())?;
        let original = termios::tcgetattr(stdin()).ok()?;
        let mut mode = original.clone();
        mode.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);
        termios::tcsetattr(stdin(), SetArg::TCSANOW, &mode).ok()?;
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
        let _ = termios::tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}
