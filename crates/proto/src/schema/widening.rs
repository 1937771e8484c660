//! The type changes that keep every value (docs/reference/column-types.md#widening).

use super::columns::{Column, ColumnDataType, Schema};

impl ColumnDataType {
    /// Returns whether `wider` holds every value of this type.
    ///
    /// ```
    /// use streamcast_proto::ColumnDataType::Decimal;
    ///
    /// let cents = Decimal { precision: 9, scale: 2 };
    /// assert!(cents.widens_to(&Decimal { precision: 11, scale: 4 }));
    /// assert!(!cents.widens_to(&Decimal { precision: 9, scale: 4 }));
    /// ```
    #[must_use]
    pub fn widens_to(&self, wider: &Self) -> bool {
        self.maps_to(wider, scalar_widens)
    }

    /// For a decimal that gains more digits after the point than in all, returns the magnitude that its unscaled values
    /// must stay below.
    ///
    /// ```
    /// use streamcast_proto::ColumnDataType::Decimal;
    ///
    /// let cents = Decimal { precision: 5, scale: 2 };
    /// assert_eq!(cents.unscaled_limit_in(&Decimal { precision: 5, scale: 3 }), Some(10_000));
    /// assert_eq!(cents.unscaled_limit_in(&Decimal { precision: 6, scale: 3 }), None);
    /// ```
    #[must_use]
    pub fn unscaled_limit_in(&self, finer: &Self) -> Option<u128> {
        let (&Self::Decimal { precision, scale }, &Self::Decimal { precision: new_precision, scale: new_scale }) =
            (self, finer)
        else {
            return None;
        };
        let is_finer = new_precision >= precision && new_scale >= scale && !self.widens_to(finer);
        is_finer.then(|| 10u128.pow(u32::from(new_precision - new_scale + scale)))
    }

    /// Returns whether Iceberg reads the files of this type as `wider`. Its specification ("Schema Evolution") promotes
    /// `int`, `float` and the precision of a decimal, but not the scale.
    #[must_use]
    pub fn promotes_to(&self, wider: &Self) -> bool {
        self.maps_to(wider, |from, to| match (from, to) {
            (Self::Decimal { scale, .. }, Self::Decimal { scale: new_scale, .. }) if scale != new_scale => false,
            _ => scalar_widens(from, to),
        })
    }

    /// Whether both types have the same structure, no nested value becomes required, and all scalars satisfy `scalars`.
    fn maps_to(&self, other: &Self, scalars: fn(&Self, &Self) -> bool) -> bool {
        match (self, other) {
            (Self::Struct(from), Self::Struct(to)) => {
                let is_kept = |(from, to): (&Column, &Column)| {
                    from.name == to.name && (to.nullable || !from.nullable) && from.kind.maps_to(&to.kind, scalars)
                };
                from.as_slice().len() == to.as_slice().len() && from.as_slice().iter().zip(to.as_slice()).all(is_kept)
            }
            (Self::List(from), Self::List(to)) | (Self::Map(from), Self::Map(to)) => {
                (to.nullable || !from.nullable) && from.kind.maps_to(&to.kind, scalars)
            }
            _ => scalars(self, other),
        }
    }
}

fn scalar_widens(from: &ColumnDataType, to: &ColumnDataType) -> bool {
    use ColumnDataType::{Binary, Decimal, Float32, Float64, Int32, Int64};
    match (from, to) {
        (Int32, Int64) | (Float32, Float64) => true,
        (Decimal { precision, scale }, Decimal { precision: new_precision, scale: new_scale }) => {
            new_scale >= scale && new_precision - new_scale >= precision - scale
        }
        (Binary { width_bytes, .. }, Binary { width_bytes: new_width, .. }) => width_bytes == new_width,
        _ => from == to,
    }
}

/// Like [`scalar_widens`], for types that a migration has accepted. It has checked the values that a type alone does not
/// vouch for.
fn scalar_was_widened(from: &ColumnDataType, to: &ColumnDataType) -> bool {
    matches!((from, to), (ColumnDataType::String, ColumnDataType::Date))
        || scalar_widens(from, to)
        || from.unscaled_limit_in(to).is_some()
}

impl Schema {
    /// Returns the column that continues the column `name` of an earlier log. A migration may change a name's case.
    #[must_use]
    pub fn successor_of(&self, name: &str) -> Option<&Column> {
        let renamed = || self.columns().iter().position(|column| column.name.eq_ignore_ascii_case(name));
        self.find(name).or_else(renamed).map(|position| &self.columns()[position])
    }

    /// Returns the columns of this earlier log with the types and binary encodings that they have in `latest`, and
    /// without constraints. Rows read with it have one spelling per value in all logs.
    #[must_use]
    pub fn with_types_of(&self, latest: &Schema) -> Schema {
        if self.is_any_object() || latest.is_any_object() {
            return self.without_constraints();
        }
        let widen = |column: &Column| {
            let latest = latest.successor_of(&column.name).map(|it| &it.kind);
            let kind = latest.filter(|kind| column.kind.maps_to(kind, scalar_was_widened)).unwrap_or(&column.kind);
            (column.name.clone(), kind.clone(), column.nullable)
        };
        Schema::from_columns(self.columns().iter().map(widen).collect())
    }
}
