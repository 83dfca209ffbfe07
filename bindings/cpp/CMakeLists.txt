# The C++ layer of Ferrite's client: headers over the C library, which cargo builds.
#
#   cargo build --release -p ferrite-client-c
#   cmake -S bindings/cpp -B build -DFERRITE_LIBRARY_DIR=$PWD/target/release && cmake --build build && cmake --install build --prefix /usr/local
#
# To use it: find_package(ferrite-client REQUIRED); target_link_libraries(app ferrite::client)
cmake_minimum_required(VERSION 4.4)
project(ferrite-client VERSION 0.7.0 LANGUAGES CXX)
include(GNUInstallDirs)
include(CMakePackageConfigHelpers)

set(FERRITE_LIBRARY_DIR "${CMAKE_CURRENT_SOURCE_DIR}/../../target/release" CACHE PATH "Where cargo left libferrite_client.so")
find_library(FERRITE_LIBRARY NAMES ferrite_client PATHS "${FERRITE_LIBRARY_DIR}" NO_DEFAULT_PATH)
if(NOT FERRITE_LIBRARY)
  message(FATAL_ERROR "libferrite_client is not in ${FERRITE_LIBRARY_DIR}: run `cargo build --release -p ferrite-client-c`, or set -DFERRITE_LIBRARY_DIR")
endif()

find_package(Threads REQUIRED)
add_library(client INTERFACE)
add_library(ferrite::client ALIAS client)
target_compile_features(client INTERFACE cxx_std_23)
target_include_directories(client INTERFACE
  $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include>
  $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/../c/include>
  $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>)
target_link_libraries(client INTERFACE
  $<BUILD_INTERFACE:${FERRITE_LIBRARY}> $<INSTALL_INTERFACE:$<INSTALL_PREFIX>/${CMAKE_INSTALL_LIBDIR}/libferrite_client.so> Threads::Threads)

install(TARGETS client EXPORT ferrite-client)
install(DIRECTORY include/ DESTINATION ${CMAKE_INSTALL_INCLUDEDIR})
install(FILES ../c/include/ferrite_client.h DESTINATION ${CMAKE_INSTALL_INCLUDEDIR})
install(FILES ${FERRITE_LIBRARY} DESTINATION ${CMAKE_INSTALL_LIBDIR})
install(FILES "${FERRITE_LIBRARY_DIR}/libferrite_client.a" DESTINATION ${CMAKE_INSTALL_LIBDIR} OPTIONAL)
install(FILES ../../LICENSE DESTINATION ${CMAKE_INSTALL_DOCDIR})
install(EXPORT ferrite-client NAMESPACE ferrite:: DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/ferrite-client FILE ferrite-client-targets.cmake)
configure_package_config_file(cmake/config.cmake.in ferrite-client-config.cmake INSTALL_DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/ferrite-client)
write_basic_package_version_file(ferrite-client-config-version.cmake COMPATIBILITY SameMinorVersion ARCH_INDEPENDENT)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/ferrite-client-config.cmake ${CMAKE_CURRENT_BINARY_DIR}/ferrite-client-config-version.cmake
  DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/ferrite-client)

option(FERRITE_BUILD_EXAMPLES "Build the examples" OFF)
if(FERRITE_BUILD_EXAMPLES)
  foreach(example first task_queue inventory bulk_load watch_settings)
    add_executable(${example} examples/${example}.cpp)
    target_link_libraries(${example} PRIVATE ferrite::client)
  endforeach()
endif()

option(FERRITE_BUILD_TESTS "Build the runner of the conformance suite" ON)
if(FERRITE_BUILD_TESTS)
  add_executable(conformance tests/conformance.cpp)
  target_link_libraries(conformance PRIVATE ferrite::client)
  target_compile_options(conformance PRIVATE -Wall -Wextra -Werror)
endif()
