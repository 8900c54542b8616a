//! Parses and formats human-readable sizes and counts: `4096`, `10_000`, `500mb`, `1.5 GiB`, `256Mi`.

/// Parses an integer, or a number with a decimal (k, M, G, T) or binary (Ki, Mi, Gi, Ti) unit. Case-insensitive.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase().replace([' ', '_'], "");
    // Helm renders large integers as floats, such as 1.073741824e+09.
    if text.contains("e+") {
        let amount = text.parse::<f64>().ok()?;
        return (amount.fract() == 0.0 && (0.0..u64::MAX as f64).contains(&amount)).then_some(amount as u64);
    }
    let (digits, unit) =
        text.split_at(text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len()));
    let unit = unit.trim_end_matches('b');
    // Without a unit, a point could be a thousands separator.
    if unit.is_empty() {
        return digits.parse().ok();
    }
    let (letter, base) = unit.strip_suffix('i').map_or((unit, 1000_f64), |letter| (letter, 1024.0));
    let (_, power) = ["k", "m", "g", "t"].into_iter().zip(1..).find(|(name, _)| *name == letter)?;
    let amount = (digits.parse::<f64>().ok()? * base.powi(power)).round();
    (amount < u64::MAX as f64).then_some(amount as u64)
}

/// Formats bytes with a binary unit, as quotas and memory limits are usually given.
#[must_use]
pub fn format(bytes: u64) -> String {
    let (unit, shift) = if bytes < 1 << 30 { ("MiB", 20) } else { ("GiB", 30) };
    match bytes {
        ..0x1_0000 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        _ => format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift)),
    }
}
