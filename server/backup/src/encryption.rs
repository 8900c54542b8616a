//! Encryption in the [age](https://age-encryption.org/v1) format. Members hold only public keys.

use std::io::{self, Read as _, Write as _};

use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};

use crate::archive::Cipher;
use crate::error::BackupError;

#[derive(Default)]
pub struct AgeKeys {
    recipients: Vec<Box<dyn Recipient + Send + Sync>>,
    identities: Vec<Box<dyn Identity + Send + Sync>>,
}

impl AgeKeys {
    /// Public keys, for encryption.
    #[allow(deprecated, reason = "most existing age keys are X25519")]
    pub fn from_recipients(recipients: &[String]) -> Result<Self, BackupError> {
        let mut keys = Self::default();
        for (number, text) in (1..).zip(recipients) {
            keys.recipients.push(match (text.parse::<x25519::Recipient>(), text.parse::<pq::Recipient>()) {
                (Ok(recipient), _) => Box::new(recipient),
                (_, Ok(recipient)) => Box::new(recipient),
                // The text is not repeated, because it may be a private key.
                _ => {
                    return Err(BackupError::Config(format!(
                        "entry {number} of --backup-recipients is not an age public key (age1...); age-keygen -y KEYFILE prints it"
                    )));
                }
            });
        }
        // age rejects some combinations of key types.
        keys.encrypt(&[]).map(|_| keys)
    }

    /// Adds the private keys in a file from `age-keygen`, and returns their number.
    pub fn add_identities(&mut self, file: &[u8]) -> usize {
        // Keys are ASCII, so this also reads the UTF-16 and the byte order marks that PowerShell writes.
        let text: String = file.iter().filter(|byte| (1..0x80).contains(*byte)).copied().map(char::from).collect();
        let known = self.identities.len();
        for line in text.to_uppercase().split(['\r', '\n']).map(str::trim) {
            match (line.parse::<x25519::Identity>(), line.parse::<pq::Identity>()) {
                (Ok(identity), _) => self.identities.push(Box::new(identity)),
                (_, Ok(identity)) => self.identities.push(Box::new(identity)),
                _ => {}
            }
        }
        self.identities.len() - known
    }
}

impl Cipher for AgeKeys {
    fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, BackupError> {
        let encrypt = || {
            let recipients = self.recipients.iter().map(|recipient| &**recipient as &dyn Recipient);
            let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
            let mut writer = encryptor.wrap_output(Vec::with_capacity(plaintext.len() + (16 << 10)))?;
            writer.write_all(plaintext)?;
            writer.finish()
        };
        encrypt().map_err(|error| BackupError::Config(format!("cannot encrypt to --backup-recipients: {error}")))
    }

    fn decrypt(&self, name: &str, ciphertext: &[u8]) -> Result<Vec<u8>, BackupError> {
        let decrypt = || {
            let identities = self.identities.iter().map(|identity| &**identity as &dyn Identity);
            let mut plaintext = Vec::with_capacity(ciphertext.len());
            Decryptor::new_buffered(ciphertext)?.decrypt(identities)?.read_to_end(&mut plaintext)?;
            Ok(plaintext)
        };
        decrypt().map_err(|error| match error {
            DecryptError::NoMatchingKeys => BackupError::WrongKey(name.to_owned()),
            error => BackupError::corrupt(name, error.to_string()),
        })
    }
}
