//! Encodes session keys as the kernel's `tls12_crypto_info_*` structures (`linux/tls.h`).

use std::mem::size_of;
use std::sync::atomic::{Ordering, compiler_fence};

use libc::{
    TLS_1_2_VERSION, TLS_1_3_VERSION, TLS_CIPHER_AES_GCM_128, TLS_CIPHER_AES_GCM_256, TLS_CIPHER_CHACHA20_POLY1305,
    tls12_crypto_info_aes_gcm_128 as Aes128, tls12_crypto_info_aes_gcm_256 as Aes256,
    tls12_crypto_info_chacha20_poly1305 as ChaCha,
};
use rustls::{ConnectionTrafficSecrets, ProtocolVersion};

/// Size of the largest `crypto_info` structure.
const MAX_BYTES: usize = size_of::<Aes256>();

/// Length of the implicit nonce prefix (salt) of AES-GCM.
const SALT_BYTES: usize = 4;

/// Key, IV and record sequence number of one direction, in kernel layout. Zeroed on drop.
pub(crate) struct KtlsCryptoInfo {
    bytes: [u8; MAX_BYTES],
    length: usize,
}

impl KtlsCryptoInfo {
    /// Encodes `secrets` with `sequence` as the next record number. Returns `None` for a version or cipher that kTLS
    /// lacks.
    pub(crate) fn new(version: ProtocolVersion, sequence: u64, secrets: &ConnectionTrafficSecrets) -> Option<Self> {
        let (cipher, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (TLS_CIPHER_AES_GCM_128, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (TLS_CIPHER_AES_GCM_256, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (TLS_CIPHER_CHACHA20_POLY1305, key, iv),
            _ => return None,
        };
        Self::from_parts(version, cipher, sequence, key.as_ref(), iv.as_ref())
    }

    /// Encodes raw key material. Returns `None` if the version or a length is invalid.
    ///
    /// With AES-GCM in TLS 1.2, each record carries an explicit nonce, which the kernel counts up from the IV. rustls
    /// used the IV XOR the sequence number for earlier records. Flipping the top bit keeps the two ranges disjoint,
    /// because nonce reuse breaks GCM.
    pub(crate) fn from_parts(
        version: ProtocolVersion,
        cipher: u16,
        sequence: u64,
        key: &[u8],
        iv: &[u8],
    ) -> Option<Self> {
        let number = match version {
            ProtocolVersion::TLSv1_2 => TLS_1_2_VERSION,
            ProtocolVersion::TLSv1_3 => TLS_1_3_VERSION,
            _ => return None,
        };
        let mut info = Self { bytes: [0; MAX_BYTES], length: 0 };
        info.push(&number.to_ne_bytes());
        info.push(&cipher.to_ne_bytes());
        if cipher == TLS_CIPHER_CHACHA20_POLY1305 {
            info.push(iv);
            info.push(key);
        } else {
            let (salt, explicit_nonce) = iv.split_at_checked(SALT_BYTES)?;
            let begin = info.length;
            info.push(explicit_nonce);
            if number == TLS_1_2_VERSION {
                info.bytes[begin] ^= 0x80;
            }
            info.push(key);
            info.push(salt);
        }
        info.push(&sequence.to_be_bytes());
        (info.length == length_of(cipher)).then_some(info)
    }

    /// Returns the option value for `setsockopt`.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    fn push(&mut self, bytes: &[u8]) {
        if let Some(target) = self.bytes.get_mut(self.length..self.length + bytes.len()) {
            target.copy_from_slice(bytes);
        }
        self.length += bytes.len();
    }
}

impl Drop for KtlsCryptoInfo {
    fn drop(&mut self) {
        for byte in &mut self.bytes {
            // SAFETY: `byte` is a valid mutable reference.
            unsafe { std::ptr::write_volatile(byte, 0) };
        }
        compiler_fence(Ordering::SeqCst);
    }
}

fn length_of(cipher: u16) -> usize {
    match cipher {
        TLS_CIPHER_AES_GCM_128 => size_of::<Aes128>(),
        TLS_CIPHER_AES_GCM_256 => size_of::<Aes256>(),
        _ => size_of::<ChaCha>(),
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::cipher::{AeadKey, Iv};

    use super::*;

    const IV: [u8; 12] = [1, 2, 3, 4, 0x15, 6, 7, 8, 9, 10, 11, 12];

    fn read<T>(info: &KtlsCryptoInfo) -> T {
        assert_eq!(info.as_bytes().len(), size_of::<T>());
        // SAFETY: `T` contains only integers, and its size was checked above.
        unsafe { std::ptr::read_unaligned(info.as_bytes().as_ptr().cast()) }
    }

    #[test]
    fn aes_is_laid_out_as_the_kernel_reads_it() {
        let info = KtlsCryptoInfo::from_parts(ProtocolVersion::TLSv1_3, TLS_CIPHER_AES_GCM_128, 0x0102, &[7; 16], &IV)
            .unwrap();
        let found: Aes128 = read(&info);
        assert_eq!((found.info.version, found.info.cipher_type), (0x0304, 51));
        assert_eq!((found.iv, found.salt), ([0x15, 6, 7, 8, 9, 10, 11, 12], [1, 2, 3, 4]));
        assert_eq!((found.key, found.rec_seq), ([7; 16], [0, 0, 0, 0, 0, 0, 1, 2]));
        let secrets = ConnectionTrafficSecrets::Aes256Gcm { key: AeadKey::from([7; 32]), iv: Iv::new(IV) };
        let found: Aes256 = read(&KtlsCryptoInfo::new(ProtocolVersion::TLSv1_3, u64::MAX, &secrets).unwrap());
        assert_eq!((found.info.version, found.info.cipher_type), (0x0304, 52));
        assert_eq!((found.iv, found.salt), ([0x15, 6, 7, 8, 9, 10, 11, 12], [1, 2, 3, 4]));
        assert_eq!((found.key, found.rec_seq), ([7; 32], [0xff; 8]));
    }

    #[test]
    fn tls12_nonces_do_not_repeat_those_of_rustls() {
        let info =
            KtlsCryptoInfo::from_parts(ProtocolVersion::TLSv1_2, TLS_CIPHER_AES_GCM_128, 3, &[7; 16], &IV).unwrap();
        let found: Aes128 = read(&info);
        assert_eq!((found.info.version, found.salt), (0x0303, [1, 2, 3, 4]));
        let begin = u64::from_be_bytes(found.iv);
        let vector = u64::from_be_bytes(IV[4..].try_into().unwrap());
        let used: Vec<u64> = (0..1_000).map(|sequence| vector ^ sequence).collect();
        assert!((0..1_000).all(|count| !used.contains(&begin.wrapping_add(count))));
    }

    #[test]
    fn chacha_is_laid_out_as_the_kernel_reads_it() {
        let secrets = ConnectionTrafficSecrets::Chacha20Poly1305 { key: AeadKey::from([7; 32]), iv: Iv::new(IV) };
        for version in [ProtocolVersion::TLSv1_2, ProtocolVersion::TLSv1_3] {
            let found: ChaCha = read(&KtlsCryptoInfo::new(version, 1, &secrets).unwrap());
            assert_eq!(found.info.cipher_type, 54);
            assert_eq!((found.iv, found.key, found.rec_seq), (IV, [7; 32], [0, 0, 0, 0, 0, 0, 0, 1]));
        }
    }

    #[test]
    fn unsupported_parameters_are_rejected() {
        for (version, cipher, key, iv) in [
            (ProtocolVersion::TLSv1_1, TLS_CIPHER_AES_GCM_128, 16, 12),
            (ProtocolVersion::TLSv1_3, TLS_CIPHER_AES_GCM_128, 32, 12),
            (ProtocolVersion::TLSv1_3, TLS_CIPHER_AES_GCM_256, 16, 12),
            (ProtocolVersion::TLSv1_3, TLS_CIPHER_AES_GCM_256, 32, 2),
            (ProtocolVersion::TLSv1_3, TLS_CIPHER_CHACHA20_POLY1305, 32, 8),
            (ProtocolVersion::TLSv1_3, TLS_CIPHER_AES_GCM_256, 320, 12),
        ] {
            assert!(
                KtlsCryptoInfo::from_parts(version, cipher, 0, &vec![7; key], &IV[..iv]).is_none(),
                "{cipher} {key} {iv}"
            );
        }
    }
}
