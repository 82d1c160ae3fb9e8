//! The transfer domain of a worker: a name for the engines that can reach each other's KV blocks, such as those of one zone.

/// As for the value of a label in Kubernetes.
const NAME_BYTES_MAX: usize = 63;

/// Checks the setting `transfer_domain`. An empty name means no domain.
///
/// # Errors
/// When a registration can't hold the name. The text follows the setting's name in a message.
pub fn check_transfer_domain(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "must be a name of up to {NAME_BYTES_MAX} letters, digits and -_., such as \"us-east-1a\""
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_labels() {
        for name in ["", "us-east-1a", "Rack_7.b", &"x".repeat(63)] {
            assert_eq!(check_transfer_domain(name), Ok(()));
        }
        for name in ["a; leaving", " a", "z\u{fc}rich", &"x".repeat(64)] {
            assert!(check_transfer_domain(name).is_err(), "{name}");
        }
    }
}
