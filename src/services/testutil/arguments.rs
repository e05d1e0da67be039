//! Takes the arguments of a script's command: bare words, and settings of the form `KEY=VALUE`.

use std::error::Error;
use std::iter;
use std::str::FromStr;

use goldenscript::ArgumentConsumer;

/// Takes all remaining words.
pub(crate) fn take_words<'a>(args: &mut ArgumentConsumer<'a>) -> Vec<&'a str> {
    iter::from_fn(|| args.next_pos()).collect()
}

/// Takes all remaining settings, in their order.
pub(crate) fn take_settings<'a>(args: &mut ArgumentConsumer<'a>) -> Vec<(&'a str, &'a str)> {
    iter::from_fn(|| args.next_key()).collect()
}

/// Takes the setting `key` if there is one, and parses its value.
pub(crate) fn take_parsed<T: FromStr<Err: Error>>(
    args: &mut ArgumentConsumer<'_>,
    key: &str,
) -> Result<Option<T>, String> {
    let parse = |value: &str| {
        let parsed = value.parse();
        parsed.map_err(|error| format!("invalid argument '{key}={value}': {error}"))
    };
    args.take_key(key).map(parse).transpose()
}
