package audit

import (
	"errors"
	"fmt"
	"os"
)

// Read calls f for each line of a file until f returns an error. It does not verify the file.
func Read(path string, f func(*Line) error) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	codec, number := newCodec(), uint64(0)
	torn, err := readFileLines(file, func(text []byte) error {
		number++
		line, err := codec.decode(text)
		if err != nil {
			return &Problem{path, number, fmt.Sprintf("it is not a line of an audit log: %v", explainConversion(text, err))}
		}
		return f(line)
	})
	switch {
	case errors.Is(err, errLineTooLong):
		return &Problem{path, number + 1, err.Error()}
	case err == nil && number == 0 && torn > 0:
		return &Problem{path, 0, "the file is not an audit log: it has no complete line"}
	}
	return err
}

// Files returns paths in the same order. It replaces each directory by the log files in the
// directory, also those that are compressed.
func Files(paths ...string) ([]string, error) {
	var files []string
	for _, path := range paths {
		info, err := os.Stat(path)
		if err != nil {
			return nil, err
		}
		if !info.IsDir() {
			files = append(files, path)
			continue
		}
		found, err := listWithCompressed(path)
		if err != nil {
			return nil, err
		}
		if len(found) == 0 {
			return nil, fmt.Errorf("%s has no audit log files: a node writes them to the directory audit in its data_dir", path)
		}
		files = append(files, found...)
	}
	return files, nil
}
