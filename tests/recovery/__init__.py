"""Lost or moved data roots, journals and table locations."""
