-- Set through the content API.
ALTER TABLE repositories ADD COLUMN description TEXT;
