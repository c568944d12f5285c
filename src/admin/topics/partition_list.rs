//! Lists partitions in error messages.

use std::fmt;

const MAX_LISTED: usize = 16;

/// Formats a list of partitions, truncating long lists.
pub(super) struct PartitionList<'a>(pub(super) &'a [u32]);

impl fmt::Display for PartitionList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.len() == 1 {
            "partition "
        } else {
            "partitions "
        })?;
        for (i, p) in self.0.iter().take(MAX_LISTED).enumerate() {
            f.write_str(if i == 0 { "" } else { ", " })?;
            write!(f, "{p}")?;
        }
        match self.0.len().saturating_sub(MAX_LISTED) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_partition_list_is_truncated() {
        assert_eq!(PartitionList(&[3]).to_string(), "partition 3");
        assert_eq!(PartitionList(&[3, 5]).to_string(), "partitions 3, 5");
        let many: Vec<u32> = (0..20).collect();
        let result = PartitionList(&many).to_string();
        assert!(result.ends_with("14, 15 and 4 more"), "{result}");
    }
}
