//! Prices in options.

use std::str::FromStr;

const PRICE_MAX: f64 = 1e9;
/// No sign or code of a currency has more characters.
const CURRENCY_CHARS_MAX: usize = 8;

/// An amount of money, with the user's surrounding text.
#[derive(Clone, PartialEq, Debug)]
pub struct Price {
    /// The number.
    pub amount: f64,
    /// The whole price, as written by the user.
    pub text: String,
    /// The currency before the number.
    pub before: String,
    /// The currency after the number.
    pub after: String,
}

impl Price {
    /// The text before and after an amount.
    #[must_use]
    pub fn currency(&self) -> (String, String) {
        (self.before.clone(), self.after.clone())
    }
}

impl FromStr for Price {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (text, is_number) = (text.trim(), |c: char| c.is_ascii_digit() || ".,-".contains(c));
        let (before, rest) = text.split_at(text.find(is_number).unwrap_or(0));
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c)).unwrap_or(rest.len()));
        // A unit such as `/h` would be wrong for a month.
        let is_currency =
            |text: &str| text.chars().count() <= CURRENCY_CHARS_MAX && !text.contains(|c| is_number(c) || c == '/');
        let amount = number
            .parse()
            .ok()
            .filter(|amount| *amount > 0.0 && *amount <= PRICE_MAX);
        match amount.filter(|_| is_currency(before) && is_currency(after)) {
            Some(amount) => Ok(Self {
                amount,
                text: text.into(),
                before: before.into(),
                after: after.into(),
            }),
            None => Err(
                "give a number above 0 with a decimal point, and a currency if you like, such as 2.50 or '2.50 EUR'",
            ),
        }
    }
}
