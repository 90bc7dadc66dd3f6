//! The data of a row that is kept until its event is stored.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroUsize;

use bytes::Bytes;

use super::{RawEvent, TemplateValues};

/// The mapped columns of a row, as zero-copy ranges of one buffer.
///
/// Every event keeps its row until it is stored, but few become dead letters. So the texts are only ranges in the
/// received data, and are converted to a [`RawEvent`] on demand.
#[derive(Clone, Default)]
pub struct PackedRow {
    data: Bytes,
    /// In the order of [`TEXT_FIELDS`](crate::dead_letter::TEXT_FIELDS).
    texts: [Option<TextRange>; 8],
    payload: Option<Bytes>,
    /// The row's age, which is sent in headers if the row was read from its table. A dead letter does not keep it.
    pub(crate) age: Option<Box<RowAge>>,
    /// The columns that templates use. A dead letter keeps them in its context.
    pub(crate) template_values: Option<Box<TemplateValues>>,
}

/// When a row was written, as values of headers.
#[derive(Clone)]
pub(crate) struct RowAge {
    pub(crate) time: String,
    pub(crate) xid: Option<String>,
}

/// The range of a text in the data.
#[derive(Clone, Copy)]
struct TextRange {
    at: usize,
    /// The end of the text plus one. This is never 0, so that an `Option` needs no extra memory.
    end_plus_one: NonZeroUsize,
}

impl PackedRow {
    /// Packs the columns of a row as ranges of `data`. If one text is not a slice of `data`, all texts are copied.
    pub(crate) fn new(data: &Bytes, event: RawEvent<Cow<'_, [u8]>>) -> Self {
        let RawEvent {
            id,
            aggregate_type,
            aggregate_id,
            event_type,
            headers,
            tenant_id,
            schema_version,
            context,
            payload,
        } = event;
        let payload = payload.map(|payload| shared(data, payload));
        let texts = [id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context];
        let mut row = Self { data: data.clone(), texts: [None; 8], payload, age: None, template_values: None };
        for (text, range) in texts.iter().zip(&mut row.texts) {
            let Some(text) = text else { continue };
            *range = TextRange::within(data, text);
            if range.is_none() {
                return row.copied(&texts);
            }
        }
        row
    }

    /// Copies the texts into new data.
    fn copied(self, texts: &[Option<Cow<'_, [u8]>>; 8]) -> Self {
        let mut data = Vec::with_capacity(texts.iter().flatten().map(|text| text.len()).sum());
        let texts = texts.each_ref().map(|text| {
            let at = data.len();
            data.extend_from_slice(text.as_ref()?);
            Some(TextRange::new(at, data.len()))
        });
        Self { data: data.into(), texts, ..self }
    }

    /// Returns the columns.
    #[must_use]
    pub fn columns(&self) -> RawEvent<&[u8]> {
        let [id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context] = self.texts;
        // All ranges are within the data.
        let text = |range: Option<TextRange>| Some(self.data.get(range?.at..range?.end()).unwrap_or_default());
        RawEvent {
            id: text(id),
            aggregate_type: text(aggregate_type),
            aggregate_id: text(aggregate_id),
            event_type: text(event_type),
            payload: self.payload.as_deref(),
            headers: text(headers),
            tenant_id: text(tenant_id),
            schema_version: text(schema_version),
            context: text(context),
        }
    }

    /// Returns the payload.
    #[must_use]
    pub const fn payload(&self) -> Option<&Bytes> {
        self.payload.as_ref()
    }
}

/// Converts a value to `Bytes`, without a copy if it is a slice of `data`.
#[inline]
pub(super) fn shared(data: &Bytes, value: Cow<'_, [u8]>) -> Bytes {
    match value {
        Cow::Borrowed(slice) => match TextRange::within(data, slice) {
            Some(range) => data.slice(range.at..range.end()),
            None => Bytes::copy_from_slice(slice),
        },
        Cow::Owned(made) => made.into(),
    }
}

impl TextRange {
    fn new(at: usize, end: usize) -> Self {
        Self { at, end_plus_one: NonZeroUsize::MIN.saturating_add(end) }
    }

    fn end(self) -> usize {
        self.end_plus_one.get() - 1
    }

    /// Returns the range of `slice` in `data`; `None` if it points elsewhere.
    fn within(data: &[u8], slice: &[u8]) -> Option<Self> {
        let at = (slice.as_ptr() as usize).checked_sub(data.as_ptr() as usize)?;
        let end = at.checked_add(slice.len())?;
        (end <= data.len()).then(|| Self::new(at, end))
    }
}

impl From<&RawEvent> for PackedRow {
    fn from(event: &RawEvent) -> Self {
        let payload = event.payload.clone();
        let texts = RawEvent { payload: None, ..event.as_slices() };
        Self { payload, ..Self::new(&Bytes::new(), texts.map(Cow::Borrowed)) }
    }
}

impl From<PackedRow> for RawEvent {
    fn from(row: PackedRow) -> Self {
        let texts = RawEvent { payload: None, ..row.columns() }.map(|text| row.data.slice_ref(text));
        let context = row.template_values.map(|values| values.add_to(texts.context.as_deref()));
        Self { payload: row.payload, context: context.or(texts.context), ..texts }
    }
}

impl fmt::Debug for PackedRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.columns().fmt(f)
    }
}

impl PartialEq for PackedRow {
    fn eq(&self, other: &Self) -> bool {
        self.columns() == other.columns()
    }
}

impl Eq for PackedRow {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_packed_event_is_unpacked_unchanged(fields in prop::array::uniform9(any::<Option<Vec<u8>>>())) {
            let [id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context, payload] =
                fields.map(|field| field.map(Bytes::from));
            let event =
                RawEvent { id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context, payload };
            let packed = PackedRow::from(&event);
            prop_assert_eq!(packed.columns(), event.as_slices());
            prop_assert_eq!(RawEvent::from(packed), event);
        }
    }

    #[test]
    fn received_texts_are_not_copied_unless_one_comes_from_elsewhere() {
        let data = Bytes::from_static(b"1 order {}");
        let borrowed = |range| Some(Cow::Borrowed(&data[range]));
        let event = RawEvent {
            id: borrowed(0..1),
            event_type: borrowed(2..7),
            payload: borrowed(8..10),
            ..RawEvent::default()
        };
        let row = PackedRow::new(&data, event.clone());
        let range = |slice: Option<&[u8]>| slice.map(<[u8]>::as_ptr);
        assert_eq!(range(row.columns().id), Some(data.as_ptr()));
        let made = RawEvent { id: Some(Cow::Owned(b"a:1".to_vec())), ..event };
        let row = PackedRow::new(&data, made);
        assert_eq!((row.columns().id, row.columns().event_type), (Some(&b"a:1"[..]), Some(&b"order"[..])));
        assert_eq!(range(row.columns().payload), Some(data[8..].as_ptr()));
    }
}
