//! What may be stored about the recovery key: its ID, and the secrets that it sealed.

use serde::{Deserialize, Serialize};

/// The public name of a recovery key: 16 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyId(String);

impl KeyId {
    pub fn new(number: u64) -> Self {
        Self(format!("{number:016x}"))
    }

    /// Splits `KEY_ID:REST`, the form of signatures and sealed secrets.
    pub fn split(text: &str) -> Option<(Self, &str)> {
        let (digits, rest) = text.split_once(':')?;
        let id = Self::new(u64::from_str_radix(digits, 16).ok()?);
        (id.0 == digits).then_some((id, rest))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for KeyId {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

crate::column_type!(KeyId as String {
    encode: |id| id.0.clone(),
    decode: |stored| Ok(Self(stored)),
});

/// A secret that is encrypted with a recovery key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(transparent)]
pub struct Sealed(pub String);

impl Sealed {
    /// Returns `None` if the text is damaged.
    pub fn key_id(&self) -> Option<KeyId> {
        KeyId::split(&self.0).map(|(id, _)| id)
    }
}

crate::column_type!(Sealed as String {
    encode: |sealed| sealed.0.clone(),
    decode: |stored| Ok(Self(stored)),
});
